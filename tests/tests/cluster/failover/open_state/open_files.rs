use tests::pattern;

use super::*;

const PIECE: usize = 4 << 10;
const ORPHAN_BYTES: usize = 64 << 10;
/// Small enough that one getdents(2) returns only about 14 of the test's entries.
const DIR_BUFFER_BYTES: usize = 1 << 10;
pub const ENTRIES: usize = 300;
/// Length of the byte range of the fcntl lock and of the OFD lock.
const LOCK_BYTES: i64 = 100;

/// One of every kind of state that an application can hold open, opened once and used until the
/// test ends.
pub struct OpenFiles {
    name: String,
    steps: usize,
    reader: File,
    writer: File,
    append: File,
    flocked: File,
    ranges: File,
    ofd: File,
    listing: Listing,
    orphan: File,
    mapped: Mapping,
    mapped_unlinked: Mapping,
}

impl OpenFiles {
    /// Creates the directory `name` on `mount`, opens, locks and maps files in it, and opens a
    /// directory stream.
    pub fn open(mount: &Path, name: &str) -> OpenFiles {
        let dir = mount.join(name);
        fs::create_dir(&dir).unwrap();
        fs::create_dir(dir.join("many")).unwrap();
        for number in 0..ENTRIES {
            File::create(dir.join("many").join(entry_name(number))).unwrap();
        }
        let create = |name: &str| {
            let mut options = File::options();
            options.read(true).write(true).create_new(true);
            options.open(dir.join(name)).unwrap()
        };
        let content = create("content");
        content
            .write_all_at(&pattern::bytes(0, 64 * PIECE), 0)
            .unwrap();
        let [flocked, ranges, ofd] = ["flocked", "ranges", "ofd"].map(create);
        flock(&flocked, FlockOperation::NonBlockingLockExclusive).unwrap();
        locks::range(&ranges, libc::F_SETLK, libc::F_WRLCK, 0, LOCK_BYTES).unwrap();
        locks::range(&ofd, libc::F_OFD_SETLK, libc::F_WRLCK, 50, LOCK_BYTES).unwrap();
        let [orphan, mapped, nameless] = ["orphan", "mapped", "nameless"].map(create);
        orphan
            .write_all_at(&pattern::bytes(7, ORPHAN_BYTES), 0)
            .unwrap();
        fs::remove_file(dir.join("orphan")).unwrap();
        // A mapping keeps its file open without a descriptor, even after an unlink.
        let [mapped, nameless] = [mapped, nameless].map(|file| {
            file.set_len((64 * PIECE) as u64).unwrap();
            Mapping::new(&file, 64 * PIECE, Access::Write).unwrap()
        });
        fs::remove_file(dir.join("nameless")).unwrap();
        let mut append = File::options();
        append.append(true).create(true);
        OpenFiles {
            name: name.to_owned(),
            steps: 0,
            reader: File::open(dir.join("content")).unwrap(),
            writer: create("written"),
            append: append.open(dir.join("log")).unwrap(),
            flocked,
            ranges,
            ofd,
            listing: Listing::new(&dir.join("many")),
            orphan,
            mapped,
            mapped_unlinked: nameless,
        }
    }

    /// Performs one more step of I/O on every open file, mapping and directory stream, and verifies
    /// the results.
    pub fn exercise(&mut self) {
        let step = self.steps;
        self.steps += 1;
        let at = (step * PIECE) as u64;
        let mut piece = vec![0; PIECE];
        self.reader.read_exact(&mut piece).unwrap();
        assert!(
            piece == pattern::bytes(step * PIECE, PIECE),
            "wrong data read in step {step}"
        );

        let written = pattern::bytes(3 * step, PIECE);
        self.writer.write_all(&written).unwrap();
        self.writer.read_exact_at(&mut piece, at).unwrap();
        assert!(piece == written, "wrong data read back in step {step}");
        self.append.write_all(line(step).as_bytes()).unwrap();
        match step % 2 {
            0 => self.writer.sync_all().unwrap(),
            _ => self.append.sync_data().unwrap(),
        }
        self.listing.advance();
        for locked in [&self.flocked, &self.ranges, &self.ofd] {
            locked.write_all_at(&written, 0).unwrap();
        }

        let mut whole = vec![0; ORPHAN_BYTES];
        self.orphan.read_exact_at(&mut whole, 0).unwrap();
        assert!(
            whole == pattern::bytes(7, ORPHAN_BYTES),
            "wrong data in the orphan in step {step}"
        );
        let tail = ORPHAN_BYTES as u64 + at;
        self.orphan.write_all_at(&written, tail).unwrap();
        self.orphan.read_exact_at(&mut piece, tail).unwrap();
        let meta = self.orphan.metadata().unwrap();
        assert!(
            piece == written,
            "wrong data at the orphan's tail in step {step}"
        );
        assert_eq!((meta.nlink(), meta.len()), (0, tail + PIECE as u64));

        for mapping in [&self.mapped, &self.mapped_unlinked] {
            for before in 0..step {
                let at = before * PIECE;
                let stored = mapping.load(at, PIECE);
                assert!(
                    stored == pattern::bytes(at, PIECE),
                    "page {before}, step {step}"
                );
            }
            mapping.store(step * PIECE, &pattern::bytes(step * PIECE, PIECE));
            // Every other step leaves its page dirty, so some pages are dirty when a brick is
            // killed.
            if step.is_multiple_of(2) {
                mapping.sync().unwrap();
            }
        }
    }

    /// Asserts that the mount at `other` cannot acquire any of the locks.
    pub fn assert_locked(&self, other: &Path) {
        for (what, taken) in self.try_locks(other) {
            let held = taken.err();
            assert!(
                matches!(held, Some(Errno::AGAIN | Errno::ACCESS)),
                "{what} of {} was granted twice: {held:?}",
                self.name
            );
        }
        // The range next to the locked one must still be free.
        let free = open(&other.join(&self.name).join("ofd"));
        locks::range(&free, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 50).unwrap();
    }

    fn try_locks(&self, other: &Path) -> [(&'static str, rustix::io::Result<()>); 3] {
        let dir = other.join(&self.name);
        let set = |name: &str, command, kind, at| {
            let file = open(&dir.join(name));
            locks::range(&file, command, kind, at, 1).map(drop)
        };
        let flocked = open(&dir.join("flocked"));
        [
            (
                "the flock",
                flock(&flocked, FlockOperation::NonBlockingLockShared),
            ),
            (
                "the fcntl lock",
                set("ranges", libc::F_SETLK, libc::F_RDLCK, LOCK_BYTES - 1),
            ),
            (
                "the OFD lock",
                set("ofd", libc::F_OFD_SETLK, libc::F_WRLCK, 50),
            ),
        ]
    }

    /// Closes everything, then asserts that the mount at `other` reads the expected content and can
    /// acquire the locks.
    pub fn close_and_verify(mut self, other: &Path) {
        self.listing.finish();
        let dir = other.join(&self.name);
        self.mapped.sync().unwrap();
        // Release these two locks explicitly. The OFD lock is released by closing its descriptor.
        flock(&self.flocked, FlockOperation::Unlock).unwrap();
        locks::range(&self.ranges, libc::F_SETLK, libc::F_UNLCK, 0, 0).unwrap();
        let (name, steps) = (std::mem::take(&mut self.name), self.steps);
        drop(self);
        let [written, mapped] = ["written", "mapped"].map(|file| fs::read(dir.join(file)));
        let expected: Vec<u8> = (0..steps)
            .flat_map(|step| pattern::bytes(3 * step, PIECE))
            .collect();
        assert!(
            written.unwrap() == expected,
            "{name}: wrong content in the written file"
        );
        let mut expected = pattern::bytes(0, steps * PIECE);
        expected.resize(64 * PIECE, 0);
        assert!(
            mapped.unwrap() == expected,
            "{name}: wrong content in the mapped file"
        );
        let log: String = (0..steps).map(line).collect();
        assert_eq!(fs::read_to_string(dir.join("log")).unwrap(), log);
        let flocked = open(&dir.join("flocked"));
        // A blocking call, because a waiter may be granted the lock first.
        flock(&flocked, FlockOperation::LockExclusive).unwrap();
        for (file, command) in [("ranges", libc::F_SETLK), ("ofd", libc::F_OFD_SETLK)] {
            let file = open(&dir.join(file));
            // Closing the descriptor releases the OFD lock, but FUSE RELEASE is asynchronous.
            wait_until(WITHIN, "the released lock can be acquired", || {
                locks::range(&file, command, libc::F_WRLCK, 0, 0).is_ok()
            });
        }
    }
}

/// A partly read directory stream.
struct Listing {
    dir: PathBuf,
    stream: File,
    seen: Vec<String>,
    steps: usize,
    /// A cookie to seek back to, and the number of entries before it.
    saved_position: Option<(u64, usize)>,
}

impl Listing {
    fn new(dir: &Path) -> Listing {
        Listing {
            dir: dir.to_owned(),
            stream: File::open(dir).unwrap(),
            seen: Vec::new(),
            steps: 0,
            saved_position: None,
        }
    }

    /// Reads the next batch of entries while a temporary entry exists in the directory.
    fn advance(&mut self) {
        self.steps += 1;
        let passing = self.dir.join(format!("passing-{}", self.steps));
        fs::write(&passing, "x").unwrap();
        self.read_batch();
        fs::remove_file(&passing).unwrap();
        assert!(self.seen.len() < ENTRIES, "the listing ended early");
    }

    /// Calls getdents(2) once and returns whether it yielded any entry.
    fn read_batch(&mut self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); DIR_BUFFER_BYTES];
        let mut entries = RawDir::new(&self.stream, &mut buffer);
        let mut any = false;
        while let Some(entry) = entries.next() {
            let entry = entry.unwrap();
            any = true;
            let name = entry.file_name().to_str().unwrap().to_owned();
            if name.starts_with("entry-") {
                self.seen.push(name);
                self.saved_position = self
                    .saved_position
                    .or(Some((entry.next_entry_cookie(), self.seen.len())));
            }
            if entries.is_buffer_empty() {
                break;
            }
        }
        any
    }

    /// Reads the remaining entries, then seeks back to the saved cookie and checks that the same
    /// entries follow it.
    fn finish(&mut self) {
        while self.read_batch() {}
        let mut names = self.seen.clone();
        names.sort();
        let all: Vec<String> = (0..ENTRIES).map(entry_name).collect();
        assert!(names == all, "a permanent entry was missed or listed twice");
        let (cookie, before) = self.saved_position.unwrap();
        let rest = self.seen.split_off(before);
        self.seen.clear();
        rustix::fs::seek(&self.stream, SeekFrom::Start(cookie)).unwrap();
        while self.read_batch() {}
        assert!(
            self.seen == rest,
            "the stream returns different entries after seeking back"
        );
    }
}

fn entry_name(number: usize) -> String {
    format!("entry-{number:05}-{}", "x".repeat(40))
}

fn line(step: usize) -> String {
    format!("step {step}\n")
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}
