//! File migration between the replica sets of the simulated volume.

use super::*;

impl Volume {
    /// Migrates the file at `path` to the replica set `to`, as its primary would. Calls `meanwhile`
    /// between the copy and the cutover.
    pub(in super::super) fn relocate(
        &mut self,
        path: &str,
        tree: &Tree,
        to: usize,
        request: u64,
        meanwhile: impl FnOnce(&mut Volume),
    ) -> Result<(), Stop> {
        let (folder, name) = path.rsplit_once('/').unwrap();
        let parent = tree.get(folder).map_or(Gfid::ROOT, |(_, gfid)| *gfid);
        let (named_by, gfid) = (self.home(parent), tree[path].1);
        let set = self.home(gfid);
        if set == to {
            return Err(Stop::Refused(FsError::Again));
        }
        // If the directory entry is in another set, use the file's link in `AWAY`.
        let (parent, name) = match named_by == set {
            true => (parent, name.as_bytes().to_vec()),
            false => {
                let mut away = self.away(set).into_iter();
                (
                    Gfid::AWAY,
                    away.find(|(_, object)| *object == gfid).unwrap().0,
                )
            }
        };
        self.sets[set]
            .store
            .edit(gfid, |object| object.attr_counter = 1);
        let number = gfid.pointer(!request);
        let away: bytes::Bytes = match named_by == set {
            true => pointer::away_name(&name, number, set as u32).into(),
            false => pointer::next_away_name(&name, request as u16).into(),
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
        if copied.is_ok() && self.bug != Bug::CopyLate {
            self.sync(to);
        }
        meanwhile(self);
        match copied.and_then(|_| self.change(set, &step(true), 0)) {
            Err(Stop::Refused(error)) => {
                self.take_hidden_pointers(set);
                Err(Stop::Refused(error))
            }
            // With an odd request number, the other sets learn the new home later.
            Ok(_) if request.is_multiple_of(2) => self.settle_given(set),
            Ok(_) => Ok(()),
            Err(Stop::Crash) => Err(Stop::Crash),
        }
    }

    /// Follows forwarding records from the set `there` and returns the set in which a client finds
    /// the object `gfid`.
    pub(super) fn follow(&self, gfid: Gfid, mut there: usize) -> usize {
        let get = Op {
            op: Some(OpKind::Getattr(mortar_proto::data::GetAttr {
                gfid: Some(gfid),
                ..Default::default()
            })),
        };
        for _ in &self.sets {
            let keys = Keys::none();
            let gone = self.sets[there].context(&keys, None).gone_to(&get);
            match gone.and_then(|gone| SetIndex::of_home(gone.home)) {
                Some(home) if self.bug != Bug::ForgetGiven => there = home.0 as usize,
                _ => break,
            }
        }
        there
    }

    /// Returns whether the object that `ask` addresses has migrated out of `set`.
    pub(super) fn has_given(&self, set: usize, ask: &Ask) -> bool {
        let keys = Keys::none();
        let context = self.sets[set].context(&keys, None);
        self.bug != Bug::ForgetGiven && context.gone_to(&ask.ops()[0]).is_some()
    }

    /// Resolves all forwarding records of `set`, redirecting the pointers in other sets to the
    /// files' new homes.
    pub(super) fn settle_given(&mut self, set: usize) -> Result<(), Stop> {
        if self.bug == Bug::ForgetGiven {
            return Ok(());
        }
        for (name, _) in self.listed(set, Gfid::GIVEN) {
            let object = String::from_utf8(name).unwrap().parse().unwrap();
            let keys = Keys::none();
            let context = self.sets[set].context(&keys, None);
            let step = match context.judge_given(object).unwrap().unwrap() {
                Given::Stayed(step) => step,
                Given::Gone {
                    named_by,
                    repoint,
                    done,
                    unnamed,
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
