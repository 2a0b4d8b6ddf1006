//! Decides from the cache whether a change is certain to succeed, and what its effects are. The limits of the
//! bricks come with a delegation, and are applied in `delegations.rs`.

use bytes::Bytes;
use mortar_client::lease::{DirTimes, LeaseCache, Overlay};
use mortar_client::session::open_state::OpenState;
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::UPDATE_BYTES_MAX;
use mortar_proto::data::op::Op;
use mortar_proto::data::{
    self, Caller, Create, Link, Logged, Object, Presence, Rename, RenameMode, SetAttr, SetTime,
    Time, Write,
};
use mortar_proto::lease::facts::Target;
use mortar_proto::mount::Unsent;

use crate::fs::restart::unsent::Author;

const BLOCK_BYTES: u64 = 4096;
const SECTOR_BYTES: u64 = 512;
/// The version of a new file's content. No stored file has it, because the first change opens a session.
const NEW_DATA_COUNTER: u64 = 1;
/// Predicted attributes have counters from here on, so that no reply in flight replaces them.
const FIRST_ATTR_COUNTER: u64 = 1 << 63;

/// A change and its effects.
pub struct Prediction {
    /// The change, with all that the primary would decide filled in.
    pub op: Op,
    pub time: Time,
    /// The directories that must be delegated, which may be the same. The first has the object's name.
    pub directories: [Gfid; 2],
    /// The new attributes: first of the object, and then of its directory if a name changes.
    pub objects: Vec<Object>,
    pub names: Vec<(Gfid, Bytes, Option<Target>)>,
}

pub struct Predictor<'a> {
    pub cache: &'a LeaseCache,
    pub opens: &'a OpenState,
    pub busy: &'a [Gfid],
    pub caller: Caller,
    pub time: Time,
    pub now_ms: u64,
}

fn target_of(object: &Object) -> Option<Target> {
    Some(Target {
        gfid: object.gfid?,
        file_type: object.mode & libc::S_IFMT,
        home: object.home,
    })
}

/// Returns whether `object` is a non-directory with the setuid or setgid bit. Only the primary
/// knows when a write or a chown clears these bits.
fn is_privileged(object: &Object) -> bool {
    !object.is_dir() && object.mode & (libc::S_ISUID | libc::S_ISGID) != 0
}

impl Predictor<'_> {
    /// Predicts the result of `op` from cached state, so that the change can be logged and sent
    /// later. Returns `None` if the primary must decide on `op`.
    pub fn predict(&self, op: &Op) -> Option<Prediction> {
        match op {
            Op::Create(create) => self.create(create),
            Op::Write(write) => self.write(write),
            Op::Setattr(set) => self.set_attributes(set),
            Op::Link(link) => self.link(link),
            Op::Unlink(it) => {
                let (file, directory) = it.gfid.zip(it.parent)?;
                let object = self
                    .sole_link(file)
                    .or_else(|| self.private_in(file, directory))?;
                self.remove(op, (directory, &it.name), object)
            }
            Op::Rmdir(it) if self.cache.is_empty_directory(it.gfid?, self.now_ms) => {
                self.remove(op, (it.parent?, &it.name), self.changed(it.gfid?)?)
            }
            Op::Rename(rename) => self.rename(rename),
            // Sending a change is always safe.
            _ => None,
        }
    }

    /// Returns the cached attributes of `gfid` with the ctime of the predicted change. Returns
    /// `None` if they are not cached, or the object is unlinked, busy or has buffered writes.
    fn changed(&self, gfid: Gfid) -> Option<Object> {
        let object = self.cache.attributes(gfid, DirTimes::Exact, self.now_ms)?;
        (object.nlink > 0 && !self.busy.contains(&gfid) && !self.cache.is_dirty(gfid)).then_some(
            Object {
                ctime: Some(self.time),
                ..*object
            },
        )
    }

    /// Returns the predicted attributes of the directory `gfid` after a change of its entries: new
    /// times, and no version of its listing. Returns `None` for the root, a non-directory, or if
    /// they cannot be predicted.
    fn parent(&self, gfid: Gfid) -> Option<Object> {
        self.changed(gfid)
            .filter(|it| it.is_dir() && gfid != Gfid::ROOT)
            .map(|it| Object {
                mtime: it.ctime,
                data_counter: 0,
                ..it
            })
    }

    fn entry(&self, parent: Gfid, name: &[u8]) -> Option<Option<Gfid>> {
        Some(
            self.cache
                .lookup(parent, name, self.now_ms)?
                .map(|it| it.gfid),
        )
    }

    fn private_to(&self, file: Gfid) -> Option<Gfid> {
        self.cache
            .overlay
            .objects
            .get(&file)?
            .private_to
            .filter(|it| !self.busy.contains(it))
    }

    /// Returns the predicted attributes of the new `file` if `directory` has all its names.
    fn private_in(&self, file: Gfid, directory: Gfid) -> Option<Object> {
        self.changed(file)
            .filter(|it| it.is_file() && self.private_to(file) == Some(directory))
    }

    /// Returns the predicted attributes of the file `gfid` if the removal of its name may be
    /// logged, and otherwise `None`. The file must have one link. It must also be closed, unless
    /// this mount has just created it, because the primary may not know that an older file is open.
    fn sole_link(&self, gfid: Gfid) -> Option<Object> {
        self.changed(gfid).filter(|it| {
            !it.is_dir()
                && it.nlink == 1
                && (self.private_to(gfid).is_some() || !self.opens.is_open(gfid))
        })
    }

    fn within(&self, directory: Gfid, op: Op, objects: Vec<Object>) -> Prediction {
        Prediction {
            op,
            time: self.time,
            directories: [directory; 2],
            objects,
            names: Vec::new(),
        }
    }

    fn create(&self, op: &Create) -> Option<Prediction> {
        let (directory, time) = (op.parent?, Some(self.time));
        let mut parent = self.parent(directory)?;
        // A default ACL replaces the umask. It comes with the delegation.
        let umask = match parent.presence & Presence::AclDefault as u32 {
            0 => self.caller.umask,
            _ => 0,
        };
        let (nlink, size, data_counter) = match op.mode & libc::S_IFMT {
            libc::S_IFREG => (1, 0, NEW_DATA_COUNTER),
            libc::S_IFDIR => (2, BLOCK_BYTES, 0),
            libc::S_IFLNK if !op.target.is_empty() => (1, op.target.len() as u64, NEW_DATA_COUNTER),
            _ => return None,
        };
        let object = Object {
            gfid: op.gfid,
            mode: parent.mode_of_child(op.mode, umask),
            nlink,
            uid: self.caller.uid,
            gid: parent.group_of_child(&self.caller),
            size,
            blocks: size / SECTOR_BYTES,
            atime: time,
            mtime: time,
            ctime: time,
            data_counter,
            home: parent.home,
            project: parent.project,
            ..Object::default()
        };
        if op.name.is_empty()
            || is_privileged(&object)
            || self.entry(directory, &op.name)?.is_some()
        {
            return None;
        }
        // Some file systems count no subdirectories.
        parent.nlink += u32::from(object.is_dir() && parent.nlink > 1);
        let create = Create {
            mode: object.mode,
            exclusive: true,
            session_there: 0,
            ..op.clone()
        };
        Some(Prediction {
            names: vec![(directory, op.name.clone(), target_of(&object))],
            ..self.within(directory, Op::Create(create), vec![object, parent])
        })
    }

    /// Another mount could remove any file but a new one before its link arrives.
    fn link(&self, op: &Link) -> Option<Prediction> {
        let directory = op.parent?;
        let file = Object {
            nlink: 2,
            ..self
                .private_in(op.gfid?, directory)
                .filter(|it| it.nlink == 1)?
        };
        if op.unnamed || self.entry(directory, &op.name)?.is_some() {
            return None;
        }
        let link = Link {
            by_name: false,
            ..op.clone()
        };
        Some(Prediction {
            names: vec![(directory, op.name.clone(), target_of(&file))],
            ..self.within(
                directory,
                Op::Link(link),
                vec![file, self.parent(directory)?],
            )
        })
    }

    fn write(&self, op: &Write) -> Option<Prediction> {
        let (mut file, end) = (
            self.changed(op.gfid?)?,
            op.offset.saturating_add(op.len.into()),
        );
        if op.append
            || op.sync
            || op.from_page_cache
            || op.len == 0
            || end > UPDATE_BYTES_MAX as u64
        {
            return None;
        }
        (file.size, file.mtime) = (file.size.max(end), file.ctime);
        file.blocks = file.size.next_multiple_of(BLOCK_BYTES) / SECTOR_BYTES;
        Some(self.within(self.private_to(op.gfid?)?, Op::Write(*op), vec![file]))
    }

    fn set_attributes(&self, op: &SetAttr) -> Option<Prediction> {
        let old = self.changed(op.gfid?)?;
        let [atime, mtime] =
            [op.atime, op.mtime].map(|it| it.map(|it| it.explicit().unwrap_or(self.time)));
        let new = Object {
            mode: op
                .mode
                .map_or(old.mode, |it| old.mode & libc::S_IFMT | it & !libc::S_IFMT),
            uid: op.uid.unwrap_or(old.uid),
            gid: op.gid.unwrap_or(old.gid),
            atime: atime.or(old.atime),
            mtime: mtime.or(old.mtime),
            ..old
        };
        // A brick may clamp other times.
        let is_plain = [atime, mtime]
            .iter()
            .flatten()
            .all(|it| (0..i32::MAX.into()).contains(&it.secs))
            && op.size.is_none()
            && !op.drop_capability
            && op.kill_sgid_of.is_none()
            && !is_privileged(&new)
            && !(old.is_symlink() && op.mode.is_some());
        let set = SetAttr {
            atime: atime.map(SetTime::at),
            mtime: mtime.map(SetTime::at),
            by_name: false,
            ..*op
        };
        let directory = if old.is_dir() {
            op.gfid?
        } else {
            self.private_to(op.gfid?)?
        };
        is_plain.then(|| self.within(directory, Op::Setattr(set), vec![new]))
    }

    fn remove(
        &self,
        op: &Op,
        (directory, name): (Gfid, &Bytes),
        object: Object,
    ) -> Option<Prediction> {
        let (mut parent, gfid) = (
            self.parent(directory)?,
            self.entry(directory, name)?
                .filter(|it| object.gfid == Some(*it))?,
        );
        parent.nlink -= u32::from(object.is_dir() && parent.nlink > 2);
        let nlink = if object.is_dir() { 0 } else { object.nlink - 1 };
        Some(Prediction {
            directories: [directory, if object.is_dir() { gfid } else { directory }],
            names: vec![(directory, name.clone(), None)],
            ..self.within(
                directory,
                op.clone(),
                vec![Object { nlink, ..object }, parent],
            )
        })
    }

    fn rename(&self, op: &Rename) -> Option<Prediction> {
        let (from, to, file) = (op.from_parent?, op.to_parent?, self.sole_link(op.gfid?)?);
        let mut objects = vec![file, self.parent(to)?, self.parent(from)?];
        match (op.how(), self.entry(to, &op.to_name)?) {
            (RenameMode::RenameReplace | RenameMode::RenameNoreplace, None) => {}
            (RenameMode::RenameReplace, Some(old)) if op.gfid != Some(old) => {
                objects.push(Object {
                    nlink: 0,
                    ..self.sole_link(old)?
                })
            }
            _ => return None,
        }
        (self.entry(from, &op.from_name)? == op.gfid
            && objects.iter().all(|it| it.project == file.project))
        .then(|| Prediction {
            directories: [to, from],
            names: vec![
                (from, op.from_name.clone(), None),
                (to, op.to_name.clone(), target_of(&file)),
            ],
            ..self.within(to, Op::Rename(op.clone()), objects)
        })
    }
}

impl Prediction {
    /// Returns the details with which this change is sent as an entry of its own.
    pub fn logged(&self) -> Logged {
        Logged {
            directory: Some(self.directories[0]),
            time: Some(self.time),
            uid: self.objects[0].uid,
            gid: self.objects[0].gid,
            ..Logged::default()
        }
    }

    /// Returns the record from which a successor sends this change to `set`, and repeats its reply.
    pub fn to_record(&self, set: SetIndex, author: Author, since_ms: u64) -> Unsent {
        Unsent {
            set: set.0,
            op: Some(self.op.clone().into()),
            logged: Some(self.logged()),
            objects: match self.op {
                Op::Write(_) => Vec::new(),
                _ => self.objects.clone(),
            },
            since_ms,
            process: author.process,
            user: author.user,
            ..Unsent::default()
        }
    }

    /// Adds this predicted change, the log entry `number`, to `overlay`, the cache of changes that
    /// the primary has not yet acknowledged. Returns the predicted reply. `version` determines the
    /// attribute version of the changed objects.
    pub fn publish(mut self, overlay: &mut Overlay, number: u64, version: u64) -> data::Result {
        let created = if let Op::Create(it) = &self.op {
            it.gfid
        } else {
            None
        };
        for object in &mut self.objects {
            object.attr_counter = FIRST_ATTR_COUNTER + version;
            let (pending, is_new) = (
                overlay
                    .objects
                    .entry(object.gfid.unwrap_or_default())
                    .or_default(),
                object.gfid == created,
            );
            let is_private =
                (is_new || pending.private_to.is_some()) && !object.is_dir() && object.nlink > 0;
            (pending.object, pending.changed_by) = (*object, number);
            pending.created_by = pending.created_by.or(is_new.then_some(number));
            pending.private_to = is_private.then_some(self.directories[0]);
        }
        for (parent, name, target) in self.names {
            overlay
                .objects
                .entry(parent)
                .or_default()
                .names
                .insert(name, (target, number));
        }
        data::Result {
            objects: self.objects,
            created: created.is_some(),
            ..Default::default()
        }
    }
}
