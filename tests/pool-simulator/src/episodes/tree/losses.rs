//! Checks that a fault has lost only what it may lose.
//!
//! Each name, attribute and byte must have a value that it had since it last became safe from that fault:
//! by an fsync, by the flush of a buffer, or by the return of its call.

use std::collections::BTreeSet;

use super::{Target, Tree};
use crate::episodes::excuses::Losses;
use crate::episodes::model::{Id, Inode, Seen, State};
use crate::workload::check_mix;

impl Tree<'_> {
    /// Returns a path below the root and what is wrong there, if `seen` has lost too much.
    pub(super) fn check_survivors(&self, seen: &Seen, losses: &Losses) -> Result<(), String> {
        self.check_object(Id::ROOT, seen, losses)?;
        let paths = seen.paths();
        let has_same_paths = |state: &State| state.paths().keys().eq(paths.keys());
        match losses.includes_unsynced
            || self.states[self.acknowledged..].iter().any(has_same_paths)
        {
            true => Ok(()),
            false => Err(format!(" has half of a change: {:?}", paths.keys())),
        }
    }

    /// Returns the states whose version of the object `id` may have survived.
    fn surviving_states(&self, id: Id, losses: &Losses) -> &[State] {
        let buffers = losses.interrupted.iter();
        let buffers = buffers.filter_map(|host| self.buffered.get(&(id, *host)).copied());
        let oldest = match losses.includes_unsynced {
            true => self.synced.get(&id).copied().unwrap_or(0),
            false => buffers.fold(self.acknowledged, usize::min),
        };
        &self.states[oldest..]
    }

    fn check_object(&self, id: Id, seen: &Seen, losses: &Losses) -> Result<(), String> {
        let states = self.surviving_states(id, losses);
        let versions = Vec::from_iter(states.iter().filter_map(|it| it.get(id)));
        let misdirected = match self.last_target {
            Target::AttributesOf(id) if losses.includes_unsynced => self.state().get(id),
            _ => None,
        };
        check_attributes(&seen.inode, &versions, misdirected)?;
        check_mix(
            &seen.inode.data,
            &Vec::from_iter(versions.iter().map(|it| &it.data[..])),
        )?;
        let known = states.iter().flat_map(|it| it.children(id)).map(|it| it.0);
        for name in BTreeSet::from_iter(known.chain(seen.entries.keys())) {
            let is_target = matches!(&self.last_target, Target::Names(it) if it.contains(name));
            if !(is_target && losses.includes_unsynced) {
                let key = (id, name.clone());
                let candidates = states.iter().map(|it| it.entries.get(&key).copied());
                self.check_entry_of(candidates.collect(), seen.entries.get(name), losses)
                    .map_err(|what| format!("/{name}{what}"))?;
            }
        }
        Ok(())
    }

    /// Checks that an entry, or its absence, is one of `candidates`.
    fn check_entry_of(
        &self,
        candidates: BTreeSet<Option<Id>>,
        seen: Option<&Option<Seen>>,
        losses: &Losses,
    ) -> Result<(), String> {
        let mut objects = candidates.iter().flatten();
        match seen {
            None if candidates.contains(&None) => Ok(()),
            None => Err(" is missing".to_owned()),
            Some(None) => {
                // An object that was never synced may be lost in another replica set than its entry.
                let may_be_lost =
                    |id: &Id| self.states[0].get(*id).is_none() && !self.synced.contains_key(id);
                let is_excused = losses.includes_unsynced
                    && self.world.plan.sets > 1
                    && objects.any(may_be_lost);
                is_excused
                    .then_some(())
                    .ok_or(" is listed, but does not exist".to_owned())
            }
            Some(Some(seen)) => {
                let outcomes = objects.map(|id| self.check_object(*id, seen, losses));
                outcomes
                    .reduce(|earlier, later| earlier.or(later))
                    .unwrap_or(Err(" has come back".to_owned()))
            }
        }
    }
}

/// `misdirected` has the attributes of the last change, which may have reached any object.
fn check_attributes(
    seen: &Inode,
    versions: &[&Inode],
    misdirected: Option<&Inode>,
) -> Result<(), String> {
    let had =
        |is_same: &dyn Fn(&Inode) -> bool| versions.iter().copied().chain(misdirected).any(is_same);
    let mut names = versions
        .iter()
        .chain([&seen])
        .flat_map(|it| it.xattrs.keys());
    let is_known = versions.iter().any(|it| it.file_type() == seen.file_type())
        && had(&|it| it.mode & !libc::S_IFMT == seen.mode & !libc::S_IFMT)
        && had(&|it| it.owner == seen.owner)
        && names.all(|name| had(&|it| it.xattrs.get(name) == seen.xattrs.get(name)));
    let expected = || BTreeSet::from_iter(versions.iter().map(|it| it.describe()));
    is_known
        .then_some(())
        .ok_or_else(|| format!(" has {}, not one of {:?}", seen.describe(), expected()))
}
