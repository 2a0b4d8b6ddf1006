//! Notices that somebody removed files from the brick's folder behind Mortar's back.
//!
//! A file has its own name and its handle. Who removes a file in the volume also removes the handle, or marks it as an
//! orphan. So a file that has a handle, no name and no mark was removed by somebody else, such as an administrator who
//! emptied the wrong folder. A copy that served what is left would tell programs that their files are gone. It would
//! even have the other copies remove theirs.
//!
//! A few files of all ages are looked at every second. Their attributes are in the kernel's memory then.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use rustix::fs::{Mode, RawDir, Stat};
use rustix::io::Errno;

use super::durable::OPEN_DIR;
use super::handle::DIR_BUFFER_BYTES;
use super::hot::lock;
use super::inner::{Inner, is_disk_failure};
use super::layout::HandleName;
use super::read::gfid_of_name;
use super::spare::SpareFor;
use super::store::{BrickError, Look};

/// Files that are looked at.
const WATCHED_MAX: usize = 64;
/// Others are chosen after this …
const CHOSEN_EVERY: Duration = Duration::from_secs(600);
/// … or after this, while there are fewer than [`WATCHED_MAX`].
const FEW_CHOSEN_EVERY: Duration = Duration::from_secs(2);
/// … but to choose takes at most one part in so many of the time.
const REST_FACTOR: u32 = 100;
/// A file that loses its name in the volume loses its handle within this.
const HANDLE_WITHIN: Duration = Duration::from_millis(500);
/// So many files without a name tell that the folder was emptied; of fewer files all of them.
const NAMELESS_MIN: usize = 2;

/// The files that are looked at.
#[derive(Default)]
pub(super) struct Watched {
    chosen: Option<Instant>,
    /// How long that took.
    took: Duration,
    files: Vec<Gfid>,
    /// Those that had no name at the last look.
    nameless: Vec<Gfid>,
}

impl Watched {
    fn is_old(&self) -> bool {
        let every = match self.files.len() < WATCHED_MAX {
            true => FEW_CHOSEN_EVERY,
            false => CHOSEN_EVERY,
        };
        let every = every.max(self.took * REST_FACTOR);
        self.chosen.is_none_or(|at| at.elapsed() >= every)
    }
}

/// Whether so many files without a name tell that the folder was emptied.
fn tells_enough(nameless: usize, looked_at: usize) -> bool {
    looked_at > 0 && nameless >= NAMELESS_MIN.min(looked_at)
}

fn is_file(stat: &Stat) -> bool {
    stat.st_mode & libc::S_IFMT == libc::S_IFREG
}

impl Inner {
    /// Refuses when somebody else has removed files of the volume from the folder. The brick remembers it, and is put
    /// in order when it is opened again.
    pub fn check_names(&self, look: Look) -> Result<(), BrickError> {
        let mut watched = std::mem::take(&mut *lock(&self.watched));
        let lost = self.has_lost_names(&mut watched, look);
        *lock(&self.watched) = watched;
        match lost {
            Ok(true) => {}
            Err(error) if is_disk_failure(error) => {
                return Err(self.error(error, || "looking at names".to_owned()));
            }
            // What comes and goes meanwhile says nothing.
            Ok(false) | Err(_) => return Ok(()),
        }
        let noted = self.with_spare(SpareFor::Notes, || {
            lock(&self.state).note_emptied(self.private.as_fd())
        });
        noted.map_err(|error| self.error(error, || "writing .mortar/volume".to_owned()))?;
        Err(BrickError::Emptied(self.path.clone()))
    }

    fn has_lost_names(&self, watched: &mut Watched, look: Look) -> Result<bool, Errno> {
        if look == Look::Now {
            let files = self.unmarked_files()?;
            let nameless = self.without_name(&files)?;
            if !tells_enough(nameless.len(), files.len()) {
                return Ok(false);
            }
            std::thread::sleep(HANDLE_WITHIN);
            return Ok(tells_enough(
                self.without_name(&nameless)?.len(),
                files.len(),
            ));
        }
        // The sample includes files that have already lost their names, and a suspicious sample is
        // kept for the second look. Otherwise a loss just before resampling would never be noticed.
        if watched.is_old() && !tells_enough(watched.nameless.len(), watched.files.len()) {
            let began = Instant::now();
            watched.files = self.unmarked_files()?;
            if self.creating.try_write().is_err() {
                // A create has no name yet either, and a slow disk can hold it for long.
                let nameless = self.without_name(&watched.files)?;
                watched.files.retain(|gfid| !nameless.contains(gfid));
            }
            (watched.chosen, watched.took) = (Some(began), began.elapsed());
        }
        let before = std::mem::take(&mut watched.nameless);
        watched.nameless = self.without_name(&watched.files)?;
        let still = watched.nameless.iter().filter(|gfid| before.contains(gfid));
        Ok(tells_enough(still.count(), watched.files.len()))
    }

    /// For a brick that is being opened: if its folder was emptied, other copies have to compare everything.
    ///
    /// Files without a name become orphans. The heal gives them their names again, or they are freed. The handles of
    /// directories that are gone go too: for each of them all directories would be walked.
    pub fn recover_names(&self) -> Result<(), Errno> {
        if !lock(&self.state).is_emptied() && !self.was_emptied()? {
            return Ok(());
        }
        let mut nameless = 0;
        for bucket in self.buckets()? {
            for gfid in self.handles_in(bucket, usize::MAX)? {
                let name = HandleName::of(gfid);
                if self.lacks_name(gfid)? {
                    self.mark_orphan(&name)?;
                    nameless += 1;
                } else if self.is_of_dir(&name)?
                    && matches!(self.open_dir_once(gfid), Err(Errno::STALE))
                {
                    self.drop_handle(gfid)?;
                }
            }
        }
        tracing::warn!(
            brick = %self.path.display(),
            nameless,
            "files were removed from the brick's folder by something other than Mortar: it has to be healed"
        );
        self.with_spare(SpareFor::Notes, || {
            lock(&self.state).note_emptied(self.private.as_fd())
        })
    }

    fn was_emptied(&self) -> Result<bool, Errno> {
        let files = self.unmarked_files()?;
        Ok(tells_enough(self.without_name(&files)?.len(), files.len()))
    }

    /// Up to [`WATCHED_MAX`] files that have a name, or should have one.
    fn unmarked_files(&self) -> Result<Vec<Gfid>, Errno> {
        let mut files = self.some_files()?;
        files.retain(|gfid| !self.is_orphan(*gfid));
        Ok(files)
    }

    /// Up to [`WATCHED_MAX`] files, of all ages.
    fn some_files(&self) -> Result<Vec<Gfid>, Errno> {
        let buckets = self.buckets()?;
        let step = buckets.len().div_ceil(WATCHED_MAX).max(1);
        let first = rand::random_range(0..step);
        let of_each = WATCHED_MAX.div_ceil(buckets.len().max(1));
        let mut files = Vec::new();
        for bucket in buckets.into_iter().skip(first).step_by(step) {
            let mut of_this = 0;
            for gfid in self.handles_in(bucket, 4 * of_each)? {
                let stat = match self.stat_handle(&HandleName::of(gfid)) {
                    Err(Errno::NOENT) => continue,
                    other => other?,
                };
                if of_this < of_each && is_file(&stat) {
                    files.push(gfid);
                    of_this += 1;
                }
            }
        }
        Ok(files)
    }

    /// Handles in a folder of them, as they come.
    fn handles_in(&self, bucket: u32, max: usize) -> Result<Vec<Gfid>, Errno> {
        let folder = format!("{bucket:06x}");
        let folder = match rustix::fs::openat(&self.handle, &*folder, OPEN_DIR, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(Vec::new()),
            other => other?,
        };
        let mut buffer = Vec::with_capacity(DIR_BUFFER_BYTES);
        let mut entries = RawDir::new(folder, buffer.spare_capacity_mut());
        let mut gfids = Vec::new();
        while gfids.len() < max
            && let Some(entry) = entries.next()
        {
            gfids.extend(gfid_of_name(entry?.file_name()));
        }
        Ok(gfids)
    }

    fn without_name(&self, files: &[Gfid]) -> Result<Vec<Gfid>, Errno> {
        let mut without = Vec::new();
        for &gfid in files {
            if self.lacks_name(gfid)? {
                without.push(gfid);
            }
        }
        Ok(without)
    }

    /// Whether an object has nothing but its handle, and is no orphan. Directories have no other link.
    fn lacks_name(&self, gfid: Gfid) -> Result<bool, Errno> {
        let name = HandleName::of(gfid);
        let _names = self.last_names.of(gfid);
        let looked = self.stat_handle(&name).and_then(|stat| {
            let has_none = stat.st_nlink == 1 && !self.is_orphan(gfid);
            Ok(has_none && !self.is_of_dir(&name)?)
        });
        match looked {
            // It was removed.
            Err(Errno::NOENT) => Ok(false),
            other => other,
        }
    }

    /// Whether this is a directory's handle: a symlink without a gfid, which those of users have.
    fn is_of_dir(&self, name: &HandleName) -> Result<bool, Errno> {
        let stat = self.stat_handle(name)?;
        let is_symlink = stat.st_mode & libc::S_IFMT == libc::S_IFLNK;
        Ok(is_symlink && self.gfid_at(self.handle.as_fd(), name.c_str())?.is_none())
    }
}
