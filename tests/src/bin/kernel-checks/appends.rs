//! Appends, while the same or another mount reads or maps the file.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use tests::mapping::{Access, Mapping};

/// It does not divide the page size, so some records span two pages.
const RECORD_BYTES: usize = 37;
/// The checks of mappings involve no race, and need few records.
const MAPPED_RECORDS: usize = 8;
const STAT_INTERVAL: Duration = Duration::from_millis(1);

fn record(appender: usize, number: usize) -> Vec<u8> {
    format!("{appender} {number:034}\n").into_bytes()
}

fn open_log(path: &Path) -> File {
    let mut options = File::options();
    options.create(true).append(true).open(path).unwrap()
}

/// Reads the log until `is_over`, and returns it. It must have every append that has `returned`.
fn follow(file: &File, returned: &AtomicUsize, is_over: impl Fn() -> bool) -> Vec<u8> {
    let (mut log, mut buffer) = (Vec::new(), [0; 8_192]);
    loop {
        let (was_over, least) = (is_over(), returned.load(Ordering::SeqCst) * RECORD_BYTES);
        // A read that starts below the end always uses the last page.
        let from = log.len().saturating_sub(1);
        let len = file.read_at(&mut buffer, from as u64).unwrap();
        assert!(!buffer[..len].contains(&0), "NUL bytes after offset {from}");
        log.truncate(from);
        log.extend_from_slice(&buffer[..len]);
        if len < buffer.len() {
            assert!(log.len() >= least, "only {} of {least} bytes", log.len());
            if was_over {
                return log;
            }
        }
    }
}

/// Appends through each of `appenders`, while each of `readers` is followed, and a further thread
/// stats and lists the first.
fn append_and_follow(appenders: &[&PathBuf], readers: &[&PathBuf], records: usize) {
    fs::write(appenders[0], "").unwrap();
    let files: Vec<File> = readers.iter().map(|it| File::open(it).unwrap()).collect();
    let (returned, ended) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let is_over = || ended.load(Ordering::SeqCst);
    let followed: Vec<Vec<u8>> = std::thread::scope(|scope| {
        let followers: Vec<_> = files
            .iter()
            .map(|file| scope.spawn(move || follow(file, returned, is_over)))
            .collect();
        scope.spawn(|| {
            while !is_over() {
                fs::metadata(readers[0]).unwrap();
                fs::read_dir(readers[0].parent().unwrap()).unwrap().count();
                std::thread::sleep(STAT_INTERVAL);
            }
        });
        let append = |(appender, path): (usize, &&PathBuf)| {
            let path = path.to_path_buf();
            scope.spawn(move || {
                let mut log = open_log(&path);
                for number in 0..records {
                    assert_eq!(log.write(&record(appender, number)).unwrap(), RECORD_BYTES);
                    returned.fetch_add(1, Ordering::SeqCst);
                }
            })
        };
        let appending: Vec<_> = appenders.iter().enumerate().map(append).collect();
        let outcomes: Vec<_> = appending.into_iter().map(ScopedJoinHandle::join).collect();
        ended.store(true, Ordering::SeqCst);
        outcomes.into_iter().for_each(Result::unwrap);
        followers.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let mut counts = vec![0; appenders.len()];
    for line in followed[0].chunks(RECORD_BYTES) {
        let appender = usize::from(line[0] - b'0');
        assert_eq!(line, record(appender, counts[appender]));
        counts[appender] += 1;
    }
    assert_eq!(counts, vec![records; appenders.len()]);
    assert!(followed.iter().all(|it| *it == followed[0]));
}

pub fn readers_follow_own_appends([here, _]: &[PathBuf; 2], records: usize) {
    append_and_follow(&[here], &[here, here], records);
}

pub fn readers_follow_another_mount([here, there]: &[PathBuf; 2], records: usize) {
    append_and_follow(&[here], &[there, there], records);
}

pub fn both_mounts_append([here, there]: &[PathBuf; 2], records: usize) {
    append_and_follow(&[here, there], &[here, there], records);
}

/// No call but the append refreshes the page. Each record has a descriptor of its own, as in a shell.
pub fn mapping_shows_own_appends([here, _]: &[PathBuf; 2], _: usize) {
    fs::write(here, [b'.'; 4_000]).unwrap();
    let file = File::open(here).unwrap();
    let mapping = Mapping::new(&file, 8_192, Access::Read).unwrap();
    for number in 0..MAPPED_RECORDS {
        let (mut log, end) = (open_log(here), 4_000 + number * RECORD_BYTES);
        // This caches the padded page.
        mapping.load(end - 1, 1);
        log.write_all(&record(0, number)).unwrap();
        assert_eq!(mapping.load(end, RECORD_BYTES), record(0, number));
    }
}

/// The page is dirty at each append. Neither the stores nor the appends may be lost.
pub fn stores_and_appends_share_a_page([here, there]: &[PathBuf; 2], _: usize) {
    let mut expected = vec![b'.'; 64];
    fs::write(here, &expected).unwrap();
    let file = File::options().read(true).write(true).open(here).unwrap();
    let mapping = Mapping::new(&file, 4_096, Access::Write).unwrap();
    let mut log = open_log(here);
    for number in 0..MAPPED_RECORDS {
        mapping.store(number, b"!");
        expected[number] = b'!';
        log.write_all(&record(0, number)).unwrap();
        expected.extend(record(0, number));
        assert_eq!(mapping.load(0, expected.len()), expected);
    }
    mapping.sync().unwrap();
    assert_eq!(fs::read(there).unwrap(), expected);
}
