use tests::mapping::{Access, Mapping};

use tests::pattern;

use super::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn file(dir: &Path, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(dir.join(name)).unwrap()
}

fn numbers(from: u64, len: u64) -> Vec<u8> {
    pattern::bytes(from as usize, len as usize)
}

#[test]
fn fallocate_matches_the_local_file_system() {
    let keep = FallocateFlags::KEEP_SIZE;
    let flags = [
        ("reserve", FallocateFlags::empty()),
        ("reserve, keep size", keep),
        ("punch", FallocateFlags::PUNCH_HOLE.union(keep)),
        ("punch without keep size", FallocateFlags::PUNCH_HOLE),
        ("zero", FallocateFlags::ZERO_RANGE),
        ("zero, keep size", FallocateFlags::ZERO_RANGE.union(keep)),
    ];
    let spans = [
        (0, 4 * KIB),
        (100, 5000),
        (60 * KIB, 8 * KIB),
        (64 * KIB, 4 * KIB),
        (200 * KIB, 1),
        (0, 0),
        (i64::MAX as u64 - 10, 100),
    ];
    let mut both = DiskComparison::new();
    for (how, flags) in flags {
        for (offset, len) in spans {
            both.case(&format!("{how} {len} from {offset}"), |dir| {
                let file = file(dir, "file");
                file.write_all_at(&numbers(0, 64 * KIB), 0).unwrap();
                let outcome = fallocate(&file, flags, offset, len);
                let meta = file.metadata().unwrap();
                let content = fs::read(dir.join("file")).unwrap();
                (
                    outcome,
                    meta.len(),
                    content == expected(&content, flags, offset, len),
                )
            });
        }
    }
    both.finish();
}

/// Returns the expected content of the 64 KiB test file after a fallocate, resized to the length of
/// `content`.
fn expected(content: &[u8], flags: FallocateFlags, offset: u64, len: u64) -> Vec<u8> {
    let mut bytes = numbers(0, 64 * KIB);
    bytes.resize(content.len(), 0);
    let clears = flags.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE)
        && flags != FallocateFlags::PUNCH_HOLE;
    if clears {
        let from = (offset as usize).min(bytes.len());
        let to = (offset.saturating_add(len) as usize).min(bytes.len());
        bytes[from..to].fill(0);
    }
    bytes
}

#[test]
fn seek_data_and_seek_hole_match_the_local_file_system() {
    let mut both = DiskComparison::new();
    let positions = [0, 1, 64, 65, 127, 128, 191, 192, 255, 256, 300].map(|kib| kib * KIB);
    both.case("64 KiB of data, a hole, 64 KiB of data, a hole", |dir| {
        let file = file(dir, "file");
        file.write_all_at(&numbers(0, 64 * KIB), 0).unwrap();
        file.write_all_at(&numbers(0, 128 * KIB), 128 * KIB)
            .unwrap();
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, 192 * KIB, 64 * KIB).unwrap();
        file.sync_all().unwrap();
        let found = positions.map(|at| {
            (
                seek(&file, SeekFrom::Data(at)),
                seek(&file, SeekFrom::Hole(at)),
            )
        });
        assert_eq!(found[0], (Ok(0), Ok(64 * KIB)));
        assert_eq!(found[2], (Ok(128 * KIB), Ok(64 * KIB)));
        found
    });
    both.case("a store to a mapping", |dir| {
        let file = file(dir, "file");
        file.set_len(MIB).unwrap();
        let mapping = Mapping::new(&file, MIB as usize, Access::Write).unwrap();
        let stored = [500 * KIB, 100 * KIB].map(|at| {
            mapping.store(at as usize, b"stored");
            let start = seek(&file, SeekFrom::Data(0)).unwrap();
            (start <= at, start > at - 64 * KIB)
        });
        drop(mapping);
        stored
    });
    both.case("an empty file", |dir| {
        let file = file(dir, "file");
        (
            seek(&file, SeekFrom::Data(0)),
            seek(&file, SeekFrom::Hole(0)),
        )
    });
    both.finish();
}

#[test]
fn copy_file_range_matches_the_local_file_system() {
    let mut both = DiskComparison::new();
    // (source offset, target offset, length) for copies from a file of 100,000 bytes to one of
    // 1,000.
    let copies: [(u64, u64, u64); 7] = [
        (0, 0, 100_000),
        (0, 0, 1 << 40),
        (99_999, 500, 10),
        (100_000, 0, 10),
        (5_000, 200_000, 4_096),
        (1, 3, 0),
        (7, 11, 70_000),
    ];
    for (from, to, len) in copies {
        both.case(&format!("{len} from {from} to {to}"), |dir| {
            let (source, target) = (file(dir, "source"), file(dir, "target"));
            source.write_all_at(&numbers(0, 100_000), 0).unwrap();
            target.write_all_at(&numbers(50, 1_000), 0).unwrap();
            let (mut at, mut to) = (from, to);
            let copied =
                copy_file_range(&source, Some(&mut at), &target, Some(&mut to), len as usize);
            (copied, at, to, fs::read(dir.join("target")).unwrap())
        });
    }
    let within = [(0, 50_000, 50_000), (0, 10, 100), (10, 0, 100), (0, 0, 10)];
    for (from, to, len) in within {
        both.case(
            &format!("{len} from {from} to {to} within one file"),
            |dir| {
                let file = file(dir, "file");
                file.write_all_at(&numbers(0, 60_000), 0).unwrap();
                let (mut at, mut to) = (from, to);
                let copied = copy_file_range(&file, Some(&mut at), &file, Some(&mut to), len);
                (copied, fs::read(dir.join("file")).unwrap())
            },
        );
    }
    both.case(
        "to a file opened for appending, and to a directory",
        |dir| {
            let source = file(dir, "source");
            source.write_all_at(b"0123456789", 0).unwrap();
            let append = OpenOptions::new().append(true).open(dir.join("source"));
            let dir = File::open(dir).unwrap();
            [append.unwrap(), dir].map(|to| copy_file_range(&source, None, to, None, 5))
        },
    );
    // Between two mounts of the volume, the kernel falls back to reads and writes.
    let other = both.cluster.mount("client", "gfs02:/v01", "");
    let source = numbers(0, 3 << 20);
    fs::write(other.join("source"), &source).unwrap();
    fs::copy(other.join("source"), both.mount.join("target")).unwrap();
    assert!(fs::read(other.join("target")).unwrap() == source);
    other.unmount();
    both.finish();
}
