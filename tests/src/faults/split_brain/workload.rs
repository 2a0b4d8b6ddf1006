//! The workload on each of the two hosts. It creates files, appends to a log shared with the other
//! host and replaces a document, and syncs after each step.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::host_mount::HostMount;
use crate::simulator::Random;

/// Range of the delay between two steps, in ms.
const PACE_MS: (u64, u64) = (5, 60);
/// Number of directories created up front.
const DIRECTORIES: usize = 3;
/// Number of steps after which both hosts create the next shared directory.
const STEPS_PER_DIRECTORY: u64 = 40;
/// Timeout for a worker to exit once the volume is serving.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The data that one host's worker synced successfully. Paths are relative to the volume root.
#[derive(Debug, Default)]
pub struct Synced {
    /// Path and content of each write-once file.
    pub files: Vec<(String, String)>,
    /// Path of the shared log and text of each appended line.
    pub lines: Vec<(String, String)>,
    /// Path and latest version of the document.
    pub document: Option<(String, u64)>,
}

impl Synced {
    /// Returns the number of synced files, log lines and documents.
    pub fn count(&self) -> u64 {
        (self.files.len() + self.lines.len()) as u64 + u64::from(self.document.is_some())
    }
}

/// The worker threads of both hosts.
pub struct Workers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Synced>>,
}

impl Workers {
    /// Creates the initial directories and starts one worker thread per mount.
    pub fn start(seats: &[Arc<HostMount>; 2], random: &mut Random) -> Self {
        let root = seats[0].root().expect("the first host is mounted");
        for directory in 0..DIRECTORIES {
            fs::create_dir(root.join(format!("d{directory}")))
                .expect("create an initial directory");
        }
        let stop = Arc::new(AtomicBool::new(false));
        let start = |seat: &Arc<HostMount>| {
            let program = Worker {
                seat: Arc::clone(seat),
                random: Random::new(random.id()),
                stop: Arc::clone(&stop),
                step: 0,
                log: 0,
                synced: Synced::default(),
            };
            std::thread::spawn(move || program.work())
        };
        let threads = seats.iter().map(start).collect();
        Workers { stop, threads }
    }

    /// Stops the workers and returns the data that each one synced.
    ///
    /// # Errors
    /// Fails if a worker panicked, or does not exit because its I/O hangs.
    pub fn stop(self) -> Result<Vec<Synced>, String> {
        self.stop.store(true, Ordering::Relaxed);
        let start = Instant::now();
        while !self.threads.iter().all(JoinHandle::is_finished) {
            if start.elapsed() > EXIT_TIMEOUT {
                return Err(format!("a worker did not exit within {EXIT_TIMEOUT:?}"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let ended = self.threads.into_iter().map(JoinHandle::join);
        ended
            .collect::<Result<_, _>>()
            .map_err(|_| "a worker panicked".to_owned())
    }
}

struct Worker {
    seat: Arc<HostMount>,
    random: Random,
    stop: Arc<AtomicBool>,
    step: u64,
    /// Number of the shared log in use. A log that is in conflict is abandoned.
    log: u64,
    synced: Synced,
}

impl Worker {
    fn work(mut self) -> Synced {
        while !self.stop.load(Ordering::Relaxed) {
            if let Some(root) = self.seat.root() {
                self.step += 1;
                // A failed step guarantees nothing, so it is not recorded.
                let _ = self.take_step(&root);
            }
            let pace = self.random.between(PACE_MS.0, PACE_MS.1);
            std::thread::sleep(Duration::from_millis(pace));
        }
        self.synced
    }

    fn take_step(&mut self, root: &Path) -> io::Result<()> {
        match self.random.below(10) {
            0..5 => self.create_file(root),
            5..8 => self.append_line(root),
            _ => self.save_document(root),
        }
    }

    fn text(&self) -> String {
        format!("{} {}", self.seat.host(), self.step)
    }

    fn create_file(&mut self, root: &Path) -> io::Result<()> {
        let directory = if self.random.chance(60) {
            format!("d{}", self.random.below(DIRECTORIES))
        } else {
            let new = format!("new-{}", self.step / STEPS_PER_DIRECTORY);
            match fs::create_dir(root.join(&new)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => made?,
            }
            sync(root)?;
            new
        };
        let path = format!("{directory}/{}-{}", self.seat.host(), self.step);
        let text = self.text();
        let mut file = File::create_new(root.join(&path))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        sync(&root.join(&directory))?;
        self.synced.files.push((path.clone(), text.clone()));
        if self.random.chance(20) {
            let link = format!("{path}.link");
            symlink(
                root.join(&path).file_name().unwrap_or_default(),
                root.join(&link),
            )?;
            sync(&root.join(directory))?;
            self.synced.files.push((link, text));
        }
        Ok(())
    }

    fn append_line(&mut self, root: &Path) -> io::Result<()> {
        let path = format!("log-{}", self.log);
        let line = self.text();
        let appended = append(root, &path, &line);
        if let Err(error) = &appended
            && error.raw_os_error() == Some(libc::EIO)
        {
            self.log += 1;
        }
        appended?;
        self.synced.lines.push((path, line));
        Ok(())
    }

    /// Saves the document as editors do: writes and syncs a new file, then renames it over the old
    /// one.
    fn save_document(&mut self, root: &Path) -> io::Result<()> {
        let path = format!("document of {}", self.seat.host());
        let new = root.join(format!("{path}.new"));
        let mut file = File::create(&new)?;
        file.write_all(self.text().as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, root.join(&path))?;
        sync(root)?;
        self.synced.document = Some((path, self.step));
        Ok(())
    }
}

fn append(root: &Path, path: &str, line: &str) -> io::Result<()> {
    let mut log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(root.join(path))?;
    log.write_all(format!("{line}\n").as_bytes())?;
    log.sync_all()?;
    sync(root)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
