//! The durable record of a rename between replica sets: a symlink in [`Gfid::RENAME_INTENTS`], named
//! after the renamed object.

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, Rename, RenameMode, UnlinkStep};

use super::remote::Prerequisite;
use crate::Origin;
use crate::plan::context::{S_IFLNK, lookup};
use crate::plan::whiteout::Whiteout;
use crate::plan::{Context, PlanError};

/// The persistent record of a cross-set rename that is in progress.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::plan) struct RenameIntent {
    /// Identifies the client operation that started the rename.
    pub origin: Origin,
    /// Distinguishes the intents of one operation. Only an earlier release writes an intent
    /// without it. The destination set then records no decision.
    pub attempt: Option<u64>,
    /// The requested rename; `gfid` is always set. In an exchange, `replaces` is the other object.
    pub rename: Rename,
    /// The whiteout that takes the old name.
    pub whiteout: Option<Whiteout>,
}

impl RenameIntent {
    /// Serializes the rename intent as a symlink target: the request's identifiers, the rename mode
    /// and the gfids, then the old and the new name. These three parts are separated by `/`, which
    /// names cannot contain.
    fn to_text(&self) -> Vec<u8> {
        let Origin {
            session,
            slot,
            seq,
            index,
        } = self.origin;
        let rename = &self.rename;
        let [from, to, object] = [rename.from_parent, rename.to_parent, rename.gfid]
            .map(|gfid| gfid.unwrap_or_default());
        let how = rename.how;
        let mut head = format!("{session} {slot} {seq} {index} {how} {object} {from} {to}");
        head.extend(rename.replaces.map(|it| format!(" {it}")));
        head.extend((rename.to_home != 0).then(|| format!(" home={}", rename.to_home)));
        head.extend(
            self.whiteout
                .map(|it| format!(" whiteout={},{},{}", it.gfid, it.uid, it.gid)),
        );
        head.extend(self.attempt.map(|it| format!(" attempt={it}")));
        head.extend((rename.lock_owner != 0).then(|| format!(" owner={}", rename.lock_owner)));
        head.push('/');
        [head.as_bytes(), &rename.from_name, b"/", &rename.to_name].concat()
    }

    /// Parses the output of [`RenameIntent::to_text`]. Returns `None` if `text` is malformed.
    fn from_text(text: &[u8]) -> Option<Self> {
        let mut parts = text.splitn(3, |byte| *byte == b'/');
        let head = std::str::from_utf8(parts.next()?).ok()?;
        let (from_name, to_name) = (parts.next()?, parts.next()?);
        let mut words = head.split(' ');
        let origin = Origin {
            session: words.next()?.parse().ok()?,
            slot: words.next()?.parse().ok()?,
            seq: words.next()?.parse().ok()?,
            index: words.next()?.parse().ok()?,
        };
        let mut rename = Rename {
            how: words.next()?.parse().ok()?,
            gfid: Some(words.next()?.parse().ok()?),
            from_parent: Some(words.next()?.parse().ok()?),
            from_name: Bytes::copy_from_slice(from_name),
            to_parent: Some(words.next()?.parse().ok()?),
            to_name: Bytes::copy_from_slice(to_name),
            ..Rename::default()
        };
        let (mut whiteout, mut attempt) = (None, None);
        for word in words {
            match word.split(['=', ',']).collect::<Vec<_>>()[..] {
                ["home", home] => rename.to_home = home.parse().ok()?,
                ["attempt", number] => attempt = Some(number.parse().ok()?),
                ["owner", owner] => rename.lock_owner = owner.parse().ok()?,
                ["whiteout", gfid, uid, gid] => {
                    whiteout = Some(Whiteout {
                        project: 0,
                        gfid: gfid.parse().ok()?,
                        parent: rename.from_parent?,
                        uid: uid.parse().ok()?,
                        gid: gid.parse().ok()?,
                    });
                }
                _ => rename.replaces = Some(word.parse().ok()?),
            }
        }
        Some(RenameIntent {
            origin,
            attempt,
            rename,
            whiteout,
        })
    }

    pub fn object(&self) -> Gfid {
        self.rename.gfid.unwrap_or_default()
    }

    /// Returns the gfid of the directory entry (pointer) that the destination replica set creates
    /// for this rename, if it does not reuse the old entry.
    pub fn new_pointer(&self) -> Gfid {
        self.object().pointer(self.nonce())
    }

    /// Returns the name of the internal link through which the rename's new directory entry, in the
    /// replica set `destination`, reaches the renamed object.
    pub fn new_link(&self, destination: SetIndex) -> Bytes {
        let parent = self.attempt.and(self.rename.to_parent);
        let dir = parent.map_or(LinkDir::Top, LinkDir::for_entry_of);
        pointer::build_remote_name(&self.rename.to_name, self.new_pointer(), destination.0, dir)
            .into()
    }

    /// Returns the gfid of the symlink in which this rename intent is stored on the brick.
    pub fn record_gfid(&self) -> Gfid {
        self.object().pointer(!self.nonce())
    }

    fn nonce(&self) -> u64 {
        self.origin.stable_hash() ^ self.attempt.unwrap_or(0)
    }

    pub fn create_step(&self) -> CreateStep {
        CreateStep {
            parent: Some(Gfid::RENAME_INTENTS),
            name: self.object().to_string().into(),
            gfid: Some(self.record_gfid()),
            mode: S_IFLNK | 0o777,
            target: self.to_text().into(),
            ..CreateStep::default()
        }
    }

    pub fn unlink_step(&self) -> Step {
        Step::Unlink(UnlinkStep {
            parent: Some(Gfid::RENAME_INTENTS),
            name: self.object().to_string().into(),
            gfid: Some(self.record_gfid()),
            orphan: false,
            ..Default::default()
        })
    }
}

impl Context<'_> {
    /// Returns the on-disk intent record of an unfinished rename of `object` into another replica
    /// set, if there is one.
    pub(in crate::plan) fn rename_intent(
        &self,
        object: Gfid,
    ) -> Result<Option<RenameIntent>, PlanError> {
        if self.others.is_none() {
            return Ok(None);
        }
        let name = object.to_string();
        let Some(record) = lookup(self.store, Gfid::RENAME_INTENTS, name.as_bytes())? else {
            return Ok(None);
        };
        let text = match self
            .store
            .read_link(record.gfid.unwrap_or_default())
            .map_err(PlanError::from)
        {
            // A caller without keys may see the intent just before its removal.
            Err(PlanError::Refused(FsError::NotFound)) => return Ok(None),
            other => other?,
        };
        let intent = RenameIntent::from_text(&text).ok_or(FsError::Io)?;
        Ok(Some(intent))
    }

    /// Returns the other object of an unfinished `RENAME_EXCHANGE` of `object` between replica
    /// sets, or `None` if no such exchange is recorded.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn exchanged_with(&self, object: Gfid) -> Result<Option<Gfid>, PlanError> {
        let rename = self.rename_intent(object)?.map(|intent| intent.rename);
        let exchange = rename.filter(|it| it.how() == RenameMode::RenameExchange);
        Ok(exchange.and_then(|it| it.replaces))
    }

    /// Checks that `object` has no unfinished rename into another replica set. If it has, returns a
    /// `Prerequisite` error, which makes the caller complete that rename and plan again.
    pub(in crate::plan) fn check_no_pending_rename(&self, object: Gfid) -> Result<(), PlanError> {
        let intent = self.rename_intent(object)?;
        match intent.filter(|_| !mortar_sys::is_planted("ignore-pending-renames")) {
            Some(_) => Err(Prerequisite::CompleteRename(object).into()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rename_intent_round_trips_through_text() {
        let ids = [3, 4, 5].map(|lo| Some(Gfid { hi: 9, lo }));
        let intent = RenameIntent {
            attempt: Some(6),
            origin: Origin {
                session: u64::MAX,
                slot: 2,
                seq: 77,
                index: 1,
            },
            rename: Rename {
                from_parent: ids[0],
                from_name: "a name\n".into(),
                gfid: ids[1],
                to_parent: ids[2],
                to_name: Bytes::from_static(b"\xff 1"),
                how: RenameMode::RenameNoreplace.into(),
                replaces: Some(Gfid::default()),
                to_home: 7,
                lock_owner: 8,
                ..Rename::default()
            },
            whiteout: Some(Whiteout {
                project: 0,
                gfid: Gfid { hi: 9, lo: 8 },
                parent: Gfid { hi: 9, lo: 3 },
                uid: 1,
                gid: 2,
            }),
        };
        let text = intent.to_text();
        assert_eq!(RenameIntent::from_text(&text), Some(intent));
        for bad in ["", "1 2 3 4 0 x/a/b", "1 2 3 4 0"] {
            assert_eq!(RenameIntent::from_text(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn the_longest_names_fit_into_a_symlink() {
        let name = Bytes::from(vec![b'x'; mortar_common::name::NAME_BYTES_MAX]);
        let id = Some(Gfid::from_bytes([0xff; 16]));
        let rename = Rename {
            from_parent: id,
            from_name: name.clone(),
            gfid: id,
            to_parent: id,
            to_name: name,
            replaces: id,
            to_home: u32::MAX,
            lock_owner: u64::MAX,
            ..Rename::default()
        };
        let whiteout = id.map(|gfid| Whiteout {
            project: 0,
            gfid,
            parent: gfid,
            uid: u32::MAX,
            gid: u32::MAX,
        });
        let origin = Origin {
            session: u64::MAX,
            slot: u32::MAX,
            seq: u64::MAX,
            index: u32::MAX,
        };
        // XFS limits a symlink target to 1 KiB.
        assert!(
            RenameIntent {
                origin,
                attempt: Some(u64::MAX),
                rename,
                whiteout
            }
            .to_text()
            .len()
                < 1024
        );
    }
}
