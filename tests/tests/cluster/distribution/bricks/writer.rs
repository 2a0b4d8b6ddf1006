//! A background writer that verifies its data after brick changes, and helpers shared by the brick
//! tests.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tests::cluster::wait_until;
use tests::pattern;

/// Size of the single large file.
const BIG_BYTES: usize = 24 << 20;
/// Timeout for every wait in the brick tests.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Number of records after which the writer also creates a new file.
const RECORDS_PER_FILE: u64 = 16;
/// Delay between records. Without it, the writer would starve the heal on a small machine.
const RECORD_DELAY: Duration = Duration::from_millis(10);

/// A thread that appends records to a log, syncs each one, and counts the acknowledged records.
pub struct Writer {
    dir: PathBuf,
    stop: Arc<AtomicBool>,
    pause: Arc<Pause>,
    acknowledged: Arc<AtomicU64>,
    thread: JoinHandle<std::io::Result<()>>,
}

/// Handshake for pausing the writer: it idles while `wanted` is set, and confirms by setting
/// `rests`.
#[derive(Default)]
struct Pause {
    requested: AtomicBool,
    paused: AtomicBool,
}

fn record(number: u64) -> String {
    format!(
        "{number:08} {:016x}\n",
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    )
}

impl Writer {
    pub fn start(mount: &Path) -> Self {
        let dir = mount.join("writer");
        fs::create_dir(&dir).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let pause = Arc::new(Pause::default());
        let thread_pause = Arc::clone(&pause);
        let (ended, count, place) = (Arc::clone(&stop), Arc::clone(&acknowledged), dir.clone());
        let thread = std::thread::spawn(move || {
            let mut log = File::options()
                .append(true)
                .create(true)
                .open(place.join("log"))?;
            for number in 0.. {
                while thread_pause.requested.load(Ordering::SeqCst) {
                    thread_pause.paused.store(true, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(5));
                }
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                log.write_all(record(number).as_bytes())?;
                log.sync_data()?;
                if number % RECORDS_PER_FILE == 0 {
                    fs::write(place.join(format!("file-{number}")), record(number))?;
                }
                count.store(number + 1, Ordering::Relaxed);
                std::thread::sleep(RECORD_DELAY);
            }
            Ok(())
        });
        let writer = Writer {
            dir,
            stop,
            pause,
            acknowledged,
            thread,
        };
        writer.wait_for_progress();
        writer
    }

    pub fn wait_for_progress(&self) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        wait_until(TIMEOUT, "the writer makes progress", || {
            self.thread.is_finished()
                || self.acknowledged.load(Ordering::Relaxed) > before + RECORDS_PER_FILE
        });
    }

    /// Runs `work` with the writer paused, because bricks cannot be compared while they are being
    /// written.
    pub fn while_paused(&self, work: impl FnOnce()) {
        self.pause.paused.store(false, Ordering::SeqCst);
        self.pause.requested.store(true, Ordering::SeqCst);
        wait_until(TIMEOUT, "the writer is paused", || {
            self.pause.paused.load(Ordering::SeqCst) || self.thread.is_finished()
        });
        work();
        self.pause.requested.store(false, Ordering::SeqCst);
    }

    /// Stops the writer, and asserts that it saw no error and that all acknowledged records are
    /// present.
    pub fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        let seen = self.thread.join().expect("join the writer thread");
        assert!(seen.is_ok(), "the writer failed: {seen:?}");
        let count = self.acknowledged.load(Ordering::Relaxed);
        let log = fs::read_to_string(self.dir.join("log")).unwrap();
        let expected: String = (0..count).map(record).collect();
        assert!(log.starts_with(&expected), "acknowledged records were lost");
        for number in (0..count).step_by(RECORDS_PER_FILE as usize) {
            let file = self.dir.join(format!("file-{number}"));
            assert_eq!(fs::read_to_string(file).unwrap(), record(number));
        }
    }
}

/// Populates the volume at `mount` with `files` small files and one large file.
pub fn populate(mount: &Path, files: usize) {
    for number in 0..files {
        let dir = mount.join(format!("data/{}", number % 20));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(format!("f{number}")), record(number as u64)).unwrap();
    }
    fs::write(mount.join("big"), pattern::blocks(0, BIG_BYTES)).unwrap();
}

/// Returns the directory of a brick given as HOST:/PATH.
pub fn brick_dir(brick: &str) -> PathBuf {
    brick.split_once(':').expect("HOST:/PATH").1.into()
}

/// Creates top-level directories in the mount `root` until each of two replica sets has one, and
/// returns their names by set. `brick` is a brick directory of the first set.
pub fn create_dir_per_set(root: &Path, brick: &Path) -> [String; 2] {
    let mut of_set: [Option<String>; 2] = [None, None];
    for number in 0.. {
        let name = format!("d{number}");
        fs::create_dir(root.join(&name)).unwrap();
        // The first set stores the root directory, so its own subdirectories appear directly in its
        // brick.
        let set = usize::from(!brick.join(&name).exists());
        of_set[set].get_or_insert(name);
        if let [Some(first), Some(second)] = &of_set {
            return [first.clone(), second.clone()];
        }
    }
    unreachable!("the range is unbounded")
}
