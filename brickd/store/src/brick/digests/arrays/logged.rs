//! Manages a brick's logs of checksum updates: when one begins, and when it is merged into its
//! checksum file. See [`super::log`].

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_common::Gfid;
use mortar_sys::{Mutex, is_planted};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::log::{Log, Record, are_scattered, name_of};
use super::{Array, Arrays, Sums, Update, create_directory, path_below};
use crate::brick::durable::{self, OPEN, OPEN_DIR};
use crate::brick::handle::each_entry;

const DIRECTORY: &[u8] = b"log";
/// Maximum number of block checksums that wait in all logs. They take about 50 MiB of memory.
const WAITING_SUMS_MAX: usize = 2 << 20;
const LOGS_MAX: usize = 256;
/// Number of checksums that are merged at a time to stay within [`WAITING_SUMS_MAX`] and
/// [`LOGS_MAX`]. A log with no more than this is merged whole instead of being rewritten.
const EVICTED_SUMS: usize = 256;

#[derive(Default)]
pub(super) struct Logs {
    /// The log of each file that has one; `None` until they are loaded from the disk.
    by_file: Mutex<Option<BTreeMap<Gfid, Arc<Log>>>>,
    /// Held while a log, or the checksum file that it belongs to, changes.
    changing: Mutex<()>,
}

fn open_directory(private: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(private, path_below(DIRECTORY)?, OPEN_DIR, Mode::empty())
}

/// Reads the checksum log of `gfid`, on a disk that may be read-only. Returns `None` if the file
/// has no log.
pub(super) fn load_one(private: BorrowedFd<'_>, gfid: Gfid) -> Result<Option<Log>, Errno> {
    match open_directory(private).and_then(|it| Log::load(&it, gfid)) {
        Err(Errno::NOENT) => Ok(None),
        loaded => loaded.map(Some),
    }
}

fn load_all(private: BorrowedFd<'_>) -> Result<BTreeMap<Gfid, Arc<Log>>, Errno> {
    let (directory, mut logs) = match open_directory(private) {
        Err(Errno::NOENT) => return Ok(BTreeMap::new()),
        opened => (opened?, BTreeMap::new()),
    };
    each_entry(&directory, &mut |name, _| {
        match name.to_str().ok().and_then(|it| it.parse().ok()) {
            Some(_) if is_planted("ignore-logged-sums") => {}
            Some(gfid) => _ = logs.insert(gfid, Arc::new(Log::load(&directory, gfid)?)),
            // A rewrite was interrupted.
            None => _ = rustix::fs::unlinkat(&directory, name, AtFlags::empty()),
        }
        Ok(())
    })?;
    Ok(logs)
}

impl Logs {
    /// Returns the checksum log of `gfid`, if it has one. The first call loads all logs of the
    /// brick.
    pub fn of(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<Option<Arc<Log>>, Errno> {
        if self.by_file.lock().is_none() {
            let _changing = self.changing.lock();
            if self.by_file.lock().is_none() {
                let loaded = load_all(private)?;
                *self.by_file.lock() = Some(loaded);
            }
        }
        Ok(self.with(|it| it.get(&gfid).cloned()))
    }

    fn with<T>(&self, access: impl FnOnce(&mut BTreeMap<Gfid, Arc<Log>>) -> T) -> T {
        access(self.by_file.lock().get_or_insert_default())
    }

    /// Moves the checksum log of the file `from`, if it has one, to the gfid `to`. `private` is the
    /// brick's `.mortar` directory.
    pub fn rename(&self, private: BorrowedFd<'_>, from: Gfid, to: Gfid) -> Result<(), Errno> {
        self.change_existing(private, from, |directory, log| {
            match rustix::fs::renameat(directory, name_of(from)?, directory, name_of(to)?) {
                Ok(()) | Err(Errno::NOENT) => self.with(|it| it.insert(to, log)),
                Err(error) => return Err(error),
            };
            self.with(|it| it.remove(&from));
            Ok(())
        })
    }

    pub fn remove(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
        self.change_existing(private, gfid, |directory, _| self.unlink(directory, gfid))
    }

    pub fn sync(&self, private: BorrowedFd<'_>, gfid: Gfid) -> Result<(), Errno> {
        self.change_existing(private, gfid, |directory, _| {
            match rustix::fs::openat(directory, name_of(gfid)?, OPEN, Mode::empty()) {
                Err(Errno::NOENT) => Ok(()),
                file => durable::sync_file(file?.as_fd()),
            }
        })
    }

    fn change_existing(
        &self,
        private: BorrowedFd<'_>,
        gfid: Gfid,
        change: impl FnOnce(&OwnedFd, Arc<Log>) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        if self.of(private, gfid)?.is_none() {
            return Ok(());
        }
        let _changing = self.changing.lock();
        let log = self.of(private, gfid)?;
        log.map_or(Ok(()), |it| change(&open_directory(private)?, it))
    }

    fn unlink(&self, directory: &OwnedFd, gfid: Gfid) -> Result<(), Errno> {
        durable::remove_file(directory.as_fd(), &name_of(gfid)?)?;
        self.with(|it| it.remove(&gfid));
        Ok(())
    }

    /// Returns a checksum log to merge into its checksum file, with its gfid, if the brick's logs
    /// exceed their limits. Returns `None` otherwise.
    fn to_evict(&self) -> Option<(Gfid, Arc<Log>)> {
        let logs = self.with(|it| it.clone());
        let sizes = Vec::from_iter(logs.into_iter().map(|it| (it.1.len(), it)));
        let waiting: usize = sizes.iter().map(|it| it.0).sum();
        let chosen = match sizes.len() > LOGS_MAX {
            true => sizes.into_iter().min_by_key(|it| it.0),
            false if waiting > WAITING_SUMS_MAX => sizes.into_iter().max_by_key(|it| it.0),
            false => None,
        };
        chosen.map(|it| it.1)
    }
}

impl Arrays {
    /// Applies `update` to `array`, the checksum file of `gfid`. If that file has a log or the
    /// updated blocks are scattered, the checksums are appended to the log and merged into `array`
    /// later. While a replica is out of sync, they are written to `array` at once.
    pub(super) fn store(
        &self,
        (private, gfid): (BorrowedFd<'_>, Gfid),
        array: &Array,
        update: &Update<'_>,
    ) -> Result<(), Errno> {
        let may_defer =
            !self.is_degraded.load(Ordering::Relaxed) || is_planted("defer-sums-while-degraded");
        if array.log.is_none() && !(may_defer && are_scattered(update.sums)) {
            return array.apply(update, update.sums);
        }
        let _changing = self.logs.changing.lock();
        let directory = match open_directory(private) {
            Err(Errno::NOENT) => {
                create_directory(private, DIRECTORY).and_then(|()| open_directory(private))?
            }
            opened => opened?,
        };
        let log = self.logs.with(|it| it.entry(gfid).or_default().clone());
        let tail = update.truncate_to.map(|it| it..u64::MAX);
        let voided = tail.iter().chain(update.cleared).cloned();
        let voided = voided.filter(|_| !is_planted("keep-cleared-sums-in-log"));
        let sums = update.sums.iter().map(|it| Record::Set(*it.0, *it.1));
        log.append((&directory, gfid), voided.map(Record::Forget).chain(sums))?;
        let due = match may_defer {
            true => log.due_with(update.sums),
            false => update.sums.clone(),
        };
        array.apply(update, &due)?;
        log.mark_merged(&due);
        // The log has the sums, so a full disk only postpones this.
        let _ = self.shorten((&directory, gfid), array, &log);
        let _ = self.evict(private, &directory);
        Ok(())
    }

    fn shorten(&self, place: (&OwnedFd, Gfid), array: &Array, log: &Log) -> Result<(), Errno> {
        match log.is_mostly_obsolete() {
            false => Ok(()),
            true if log.len() <= EVICTED_SUMS => self.end_log(place, array, log),
            true => array.sync().and_then(|()| log.rewrite(place)),
        }
    }

    fn end_log(&self, place: (&OwnedFd, Gfid), array: &Array, log: &Log) -> Result<(), Errno> {
        merge(array, log, &log.first(usize::MAX))?;
        array.sync()?;
        self.logs.unlink(place.0, place.1)
    }

    fn evict(&self, private: BorrowedFd<'_>, directory: &OwnedFd) -> Result<(), Errno> {
        while let Some((gfid, log)) = self.logs.to_evict() {
            let array = self.create(private, gfid)?;
            let place = (directory, gfid);
            if log.len() <= EVICTED_SUMS {
                self.end_log(place, &array, &log)?;
            } else {
                merge(&array, &log, &log.first(EVICTED_SUMS))?;
                self.shorten(place, &array, &log)?;
            }
        }
        Ok(())
    }
}

fn merge(array: &Array, log: &Log, sums: &Sums) -> Result<(), Errno> {
    array.write(sums).map(|()| log.mark_merged(sums))
}
