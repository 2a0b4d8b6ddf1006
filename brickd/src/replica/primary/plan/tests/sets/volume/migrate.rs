//! File migration between the replica sets of the simulated volume.

use super::*;

impl Volume {
    /// Migrates the file at `path` to the replica set `to`, as its primary would. Calls `meanwhile`
    /// between the copy and the cutover.
    pub(in super::super) fn migrate(
        &mut self,
        path: &str,
        tree: &Tree,
        to: usize,
        request: u64,
        meanwhile: impl FnOnce(&mut Volume),
    ) -> Result<(), Stop> {
        let (dir, name) = path.rsplit_once('/').unwrap();
        let parent = tree.get(dir).map_or(Gfid::ROOT, |(_, gfid)| *gfid);
        let (named_by, gfid) = (self.home(parent), tree[path].1);
        let set = self.home(gfid);
        if set == to {
            return Err(Stop::Refused(FsError::Again));
        }
        // If the directory entry is in another set, use the file's link in `REMOTE`.
        let (parent, name) = match named_by == set {
            true => (parent, name.as_bytes().to_vec()),
            false => {
                let mut away = self.pointer_targets(set).into_iter();
                (
                    Gfid::REMOTE,
                    away.find(|(_, object)| *object == gfid).unwrap().0,
                )
            }
        };
        self.sets[set]
            .store
            .edit(gfid, |object| object.attr_counter = 1);
        let number = gfid.pointer(!request);
        let away: bytes::Bytes = match named_by == set {
            true => pointer::build_remote_name(&name, number, set as u32).into(),
            false => pointer::next_remote_name(&name, request as u16).into(),
        };
        let step = |goes| Op {
            op: Some(OpKind::Relocate(Relocate {
                parent: Some(parent),
                name: name.clone().into(),
                gfid: Some(gfid),
                pointer: Some(number),
                away: away.clone(),
                home: SetIndex::to_home(Some(SetIndex(to as u32))),
                goes,
            })),
        };
        self.change(set, &step(false), 0)?;
        let make = MakeAway {
            step: Some(CreateStep {
                name: away.clone(),
                gfid: Some(gfid),
                mode: FILE | 0o644,
                ..CreateStep::default()
            }),
            session: 0,
            relocated: true,
            named_durably: true,
        };
        let copied = self.change(
            to,
            &Op {
                op: Some(OpKind::MakeAway(make)),
            },
            0,
        );
        if copied.is_ok() && self.bug != Bug::UnsyncedCopy {
            self.sync(to);
        }
        meanwhile(self);
        match copied.and_then(|_| self.change(set, &step(true), 0)) {
            Err(Stop::Refused(error)) => {
                self.remove_hidden_pointers(set);
                Err(Stop::Refused(error))
            }
            // With an odd request number, the other sets learn the new home later.
            Ok(_) if request.is_multiple_of(2) => self.resolve_forwarding(set),
            Ok(_) => Ok(()),
            Err(Stop::Crash) => Err(Stop::Crash),
        }
    }

    /// Follows forwarding records from the set `set` and returns the set in which a client finds
    /// the object `gfid`.
    pub(super) fn follow_forwarding(&self, gfid: Gfid, mut set: usize) -> usize {
        let get = Op {
            op: Some(OpKind::Getattr(mortar_proto::data::GetAttr {
                gfid: Some(gfid),
                ..Default::default()
            })),
        };
        for _ in &self.sets {
            let keys = Keys::none();
            let gone = self.sets[set].context(&keys, None).migrated_location(&get);
            match gone.and_then(|gone| SetIndex::from_home(gone.home)) {
                Some(home) if self.bug != Bug::IgnoreForwarding => set = home.0 as usize,
                _ => break,
            }
        }
        set
    }

    /// Returns whether the object that `request` addresses has migrated out of `set`.
    pub(super) fn has_migrated(&self, set: usize, request: &RemoteRequest) -> bool {
        let keys = Keys::none();
        let context = self.sets[set].context(&keys, None);
        self.bug != Bug::IgnoreForwarding && context.migrated_location(&request.ops()[0]).is_some()
    }

    /// Resolves all forwarding records of `set`, redirecting the pointers in other sets to the
    /// files' new homes.
    pub(super) fn resolve_forwarding(&mut self, set: usize) -> Result<(), Stop> {
        if self.bug == Bug::IgnoreForwarding {
            return Ok(());
        }
        for (name, _) in self.list_dir(set, Gfid::FORWARDING) {
            let object = String::from_utf8(name).unwrap().parse().unwrap();
            let keys = Keys::none();
            let context = self.sets[set].context(&keys, None);
            let step = match context.forwarding_action(object).unwrap().unwrap() {
                ForwardingAction::Abort(step) => step,
                ForwardingAction::Redirect {
                    entry_set: named_by,
                    repoint,
                    on_redirected: done,
                    on_pointer_missing: unnamed,
                } => {
                    let named_by = named_by.0 as usize;
                    let op = Op {
                        op: Some(OpKind::Repoint(repoint)),
                    };
                    match self.change(named_by, &op, 0) {
                        Ok(_) => {
                            self.sync(named_by);
                            done
                        }
                        Err(Stop::Refused(FsError::Stale)) => unnamed,
                        Err(stop) => return Err(stop),
                    }
                }
            };
            self.order(set, *step)?;
        }
        Ok(())
    }
}
