use xxhash_rust::xxh3::xxh3_64;

use super::*;

const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;
/// The maximum file size of ext4 with 4 KiB blocks.
const LARGEST: u64 = 16 * TIB - 4096;
/// The disk's block size, which is the granularity of holes.
const BLOCK: u64 = 4096;

fn open(path: &Path) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path).unwrap()
}

/// Returns the (offset, length) of each data extent of `file`.
fn data_extents(file: &File) -> Vec<(u64, u64)> {
    let mut data = Vec::new();
    let mut at = 0;
    while let Ok(start) = seek(file, SeekFrom::Data(at)) {
        at = seek(file, SeekFrom::Hole(start)).unwrap();
        data.push((start, at - start));
    }
    data
}

/// Creates a sparse file of `size` bytes with 8 KiB of data at each of three offsets and one byte
/// at the end, then punches a hole into the middle extent.
fn create_sparse(path: &Path, size: u64) {
    let file = open(path);
    file.set_len(size).unwrap();
    for at in offsets(size) {
        file.write_all_at(&[7; 2 * BLOCK as usize], at).unwrap();
    }
    file.write_all_at(b"e", size - 1).unwrap();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, offsets(size)[1], BLOCK).unwrap();
    file.sync_all().unwrap();
}

fn offsets(size: u64) -> [u64; 3] {
    [size / 4, size / 2, size / 4 * 3].map(|at| at / MIB * MIB)
}

/// The observable state of a sparse file.
#[derive(PartialEq, Eq)]
struct SparseState {
    size: u64,
    /// The data extents as (offset, length).
    data: Vec<(u64, u64)>,
    /// Samples of the content at fixed offsets.
    bytes: Vec<Vec<u8>>,
}

impl std::fmt::Debug for SparseState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sums: Vec<u64> = self.bytes.iter().map(|bytes| xxh3_64(bytes)).collect();
        write!(f, "{} bytes, {:?}, {sums:x?}", self.size, self.data)
    }
}

/// Returns the state of the sparse file at `path`, and asserts that little more than its data is
/// allocated.
fn inspect(path: &Path) -> SparseState {
    let file = File::open(path).unwrap();
    let meta = file.metadata().unwrap();
    let size = meta.len();
    let places = [0, size - 2].into_iter().chain(offsets(size));
    let bytes = places.map(|at| {
        let mut bytes = vec![1; 4 * BLOCK as usize];
        let read = file.read_at(&mut bytes, at.saturating_sub(BLOCK)).unwrap();
        bytes.truncate(read);
        bytes
    });
    let bytes = bytes.collect();
    // The number of metadata blocks varies between file systems.
    let data = data_extents(&file);
    let held: u64 = data.iter().map(|(_, len)| len).sum();
    let taken = meta.blocks() * 512;
    assert!(
        (held..=held + 16 * BLOCK).contains(&taken),
        "{taken}, {held}"
    );
    SparseState { size, data, bytes }
}

/// Files up to the maximum size have the same holes as on the local file system: on the mount, on
/// each brick, and after a heal. Heal, check and scrub do not read holes.
#[test]
fn files_with_holes_stay_sparse_everywhere() {
    const SIZES: [u64; 3] = [64 * MIB, 5 * TIB, LARGEST];
    let mut both = DiskComparison::new();
    let began = Instant::now();
    both.through_a_heal(|both| {
        for size in SIZES {
            both.persistent_case(
                &format!("a file of {size} bytes"),
                move |dir| create_sparse(&dir.join("file"), size),
                |dir| inspect(&dir.join("file")),
            );
        }
        both.persistent_case(
            "a copy of a sparse file",
            |dir| {
                create_sparse(&dir.join("from"), 64 * MIB);
                let mut copy = std::process::Command::new("cp");
                copy.args(["--sparse=always"]);
                copy.args([dir.join("from"), dir.join("file")]);
                assert!(copy.status().unwrap().success());
            },
            |dir| {
                let file = open(&dir.join("file"));
                file.sync_all().unwrap();
                inspect(&dir.join("file"))
            },
        );
    });
    both.cluster.assert_volume_check_clean(VOLUME);
    scrub_and_full_heal(&both.cluster, &both.mount);
    let bricks = ["gfs01", "gfs02"].map(|host| both.cluster.brick(host));
    for case in 1..=SIZES.len() {
        let [one, other] = [&bricks[0], &bricks[1]]
            .map(|brick| inspect(&brick.join(format!("case-{case:04}/file"))));
        assert!(one == other, "case {case}: the bricks differ");
        assert_eq!(one.data.len(), 4, "{one:?}");
        // Remove the file, because the final byte-for-byte comparison of the bricks would read
        // every hole.
        fs::remove_dir_all(both.mount.join(format!("case-{case:04}"))).unwrap();
    }
    report::measurement(&format!("files of up to 16 TiB in {:?}", began.elapsed()));
    both.finish();
}

#[test]
fn maximum_file_size_matches_the_local_file_system() {
    let mut both = DiskComparison::new();
    for size in [
        LARGEST - 1,
        LARGEST,
        LARGEST + 1,
        16 * TIB,
        1 << 60,
        i64::MAX as u64,
    ] {
        both.case(&format!("{size} bytes"), |dir| {
            let file = open(&dir.join("file"));
            let set = ftruncate(&file, size);
            let len = file.metadata().unwrap().len();
            let write = rustix::io::pwrite(&file, b"xyz", size - 2);
            let after = file.metadata().unwrap().len();
            let reserve = fallocate(&file, FallocateFlags::KEEP_SIZE, size, 1);
            file.set_len(0).unwrap();
            (set, len, write, after, reserve.is_err())
        });
    }
    both.finish();
}

/// Runs a scrub of the in-sync replicas, then a full heal of a returning replica.
#[track_caller]
fn scrub_and_full_heal(cluster: &Cluster, mount: &Mount) {
    let count_in_logs = |what: &str| {
        let count = |host: &str| {
            let log = fs::read_to_string(cluster.host(host).log()).unwrap();
            log.matches(what).count()
        };
        ["gfs01", "gfs02"].map(count).iter().sum::<usize>()
    };
    let full = |cluster: &Cluster| {
        let peer = &cluster.any_peer().name;
        cluster.mortar(peer, "volume heal v01 full").ok();
    };
    full(cluster);
    wait_until(WITHIN, "the scrub finishes", || {
        count_in_logs("scrub finished") > 0
    });
    let backup = cluster.backup(VOLUME);
    let before = count_in_logs("comparing everything with the target replica");
    backup.kill_brickd();
    // This write completes only after the backup has been evicted.
    fs::write(mount.join("alone"), "x").unwrap();
    full(cluster);
    backup.start_brickd();
    cluster.wait_healed(VOLUME);
    assert!(count_in_logs("comparing everything with the target replica") > before);
}
