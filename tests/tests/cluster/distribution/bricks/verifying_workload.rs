//! Workers that modify files through one mount, and verify every byte through two.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use tests::random::Random;
use tests::scale;

const BLOCK_BYTES: usize = 4096;

/// The expected state of a file. Each block encodes its file, its index and its version (write
/// count).
pub struct ExpectedFile {
    pub number: usize,
    pub dir: usize,
    /// The directory of a second hard link, if it has one.
    pub link_dir: Option<usize>,
    pub blocks: Vec<u32>,
}

fn block(number: usize, at: usize, version: u32) -> Vec<u8> {
    let mark = (number as u64) << 40 | (at as u64) << 24 | u64::from(version & 0xff_ffff);
    mark.to_le_bytes().repeat(BLOCK_BYTES / size_of::<u64>())
}

impl ExpectedFile {
    fn path(&self, root: &Path) -> PathBuf {
        root.join(format!("d{}/f{}", self.dir, self.number))
    }

    fn link_path(&self, root: &Path) -> Option<PathBuf> {
        self.link_dir
            .map(|dir| root.join(format!("d{dir}/link{}", self.number)))
    }

    pub fn create(&self, root: &Path) {
        fs::write(self.path(root), self.content()).unwrap();
        if let Some(link) = self.link_path(root) {
            fs::hard_link(self.path(root), link).unwrap();
        }
    }

    fn content(&self) -> Vec<u8> {
        let blocks = self.blocks.iter().enumerate();
        let blocks = blocks.map(|(at, version)| block(self.number, at, *version));
        blocks.collect::<Vec<_>>().concat()
    }

    /// Describes the first difference from the expected content at `path`, or returns
    /// `None` if the file matches.
    fn difference(&self, path: &Path) -> Option<String> {
        let actual = match fs::read(path) {
            Ok(actual) => actual,
            Err(error) => return Some(format!("{}: {error}", path.display())),
        };
        let expected = self.content();
        if actual == expected {
            return None;
        }
        let differs = actual.iter().zip(&expected).position(|(a, b)| a != b);
        let mark = |of: &[u8], at: usize| of.get(at..at + 8).map(|it| format!("{it:02x?}"));
        let lens = (actual.len(), expected.len());
        let at = differs.unwrap_or(lens.0.min(lens.1)) / 8 * 8;
        let markers = (mark(&actual, at), mark(&expected, at));
        let path = path.display();
        Some(format!("{path} at {at}: {markers:?} of {lens:?} bytes"))
    }

    pub fn assert_matches_in(&self, root: &Path) {
        for path in self.link_path(root).into_iter().chain([self.path(root)]) {
            let Some(difference) = self.difference(&path) else {
                continue;
            };
            std::thread::sleep(Duration::from_secs(2));
            let later = self.difference(&path);
            panic!(
                "actual and expected content differ in {difference}; on a later read: {later:?}"
            );
        }
    }
}

/// Slower operations are printed, so that they can be matched with the logs.
const SLOW: Duration = Duration::from_millis(400);

/// Operation count and highest latency of the workers since the last measurement.
#[derive(Default, Clone, Copy)]
pub struct WorkerStats {
    pub operations: u32,
    pub longest: Duration,
}

/// Modifies `files` through the first mount and verifies them through both until `stop` is set.
/// They are in `dirs` directories. Returns their final expected state.
pub fn run_worker(
    mut files: Vec<ExpectedFile>,
    (roots, dirs): ([&Path; 2], usize),
    pace: &Mutex<WorkerStats>,
    stop: &AtomicBool,
) -> Vec<ExpectedFile> {
    let mut random = Random::of_this_run();
    while !stop.load(Ordering::Relaxed) {
        scale::pace();
        let at = random.below(files.len());
        let known = &mut files[at];
        let began = Instant::now();
        let kind = random.below(10);
        modify(kind, known, roots[0], dirs, &mut random);
        let modifying = began.elapsed();
        known.assert_matches_in(roots[random.below(2)]);
        let verifying = began.elapsed() - modifying;
        let took = modifying.max(verifying);
        if took > SLOW {
            let (number, now) = (known.number, UNIX_EPOCH.elapsed().unwrap());
            println!(
                "{now:.1?}: change {kind} of f{number} took {modifying:.1?}, its check {verifying:.1?}"
            );
        }
        let mut pace = pace.lock().unwrap();
        pace.operations += 1;
        pace.longest = pace.longest.max(took);
    }
    files
}

fn modify(kind: usize, known: &mut ExpectedFile, root: &Path, dirs: usize, random: &mut Random) {
    let path = known.path(root);
    let len = known.blocks.len();
    match kind {
        // Overwrite some blocks in place.
        0..=4 => {
            let file = File::options().write(true).open(path).unwrap();
            for at in (0..len).filter(|_| random.chance(20)) {
                known.blocks[at] += 1;
                let block = block(known.number, at, known.blocks[at]);
                file.write_all_at(&block, (at * BLOCK_BYTES) as u64)
                    .unwrap();
            }
            if random.chance(20) {
                file.sync_all().unwrap();
            }
        }
        5 => {
            let mut file = File::options().append(true).open(path).unwrap();
            known.blocks.push(1);
            file.write_all(&block(known.number, len, 1)).unwrap();
        }
        6 => {
            known.blocks.truncate(len.div_ceil(2).max(4));
            let len = (known.blocks.len() * BLOCK_BYTES) as u64;
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(len).unwrap();
        }
        // Replace the file atomically, as editors do.
        7 if known.link_dir.is_none() => {
            known.blocks.iter_mut().for_each(|version| *version += 1);
            let new = path.with_extension("new");
            fs::write(&new, known.content()).unwrap();
            fs::rename(new, path).unwrap();
        }
        8 => {
            fs::remove_file(&path).unwrap();
            if let Some(link) = known.link_path(root) {
                fs::remove_file(link).unwrap();
            }
            known.create(root);
        }
        _ => {
            known.dir = random.below(dirs);
            fs::rename(path, known.path(root)).unwrap();
        }
    }
}
