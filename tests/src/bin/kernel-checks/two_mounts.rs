//! Changes on one mount, to a file that the other has open and cached.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;

use rustix::fs::{FlockOperation, flock};
use tests::mapping::{Access, Mapping};

const ROUNDS: u8 = 4;

fn open_both(paths: &[PathBuf; 2]) -> [File; 2] {
    let open = |path| File::options().read(true).write(true).open(path).unwrap();
    paths.each_ref().map(open)
}

pub fn changes_are_visible(paths: &[PathBuf; 2], _: usize) {
    fs::write(&paths[0], "").unwrap();
    let files = open_both(paths);
    for round in 1..=ROUNDS {
        let (here, there) = (usize::from(round % 2), usize::from(1 - round % 2));
        let assert_content = |expected: &[u8]| {
            let mut buffer = [0; 8_192];
            let len = files[there].read_at(&mut buffer, 0).unwrap();
            assert!(buffer[..len] == *expected, "round {round}");
        };
        // The first write extends the file, and the second keeps its size.
        for content in [[round; 5_000], [!round; 5_000]] {
            files[here].write_all_at(&content, 0).unwrap();
            assert_content(&content);
        }
        files[here].set_len(100).unwrap();
        assert_content(&[!round; 100]);
        let mode = 0o600 + u32::from(round);
        let permissions = Permissions::from_mode(mode);
        files[here].set_permissions(permissions).unwrap();
        assert_eq!(fs::metadata(&paths[there]).unwrap().mode() & 0o777, mode);
        let moved = paths.each_ref().map(|it| it.with_extension("moved"));
        fs::rename(&paths[here], &moved[here]).unwrap();
        assert!(!paths[there].exists() && moved[there].exists());
        fs::rename(&moved[there], &paths[there]).unwrap();
    }
}

pub fn locks_protect_a_mapping(paths: &[PathBuf; 2], _: usize) {
    fs::write(&paths[0], [0]).unwrap();
    let files = open_both(paths);
    let map = |file| Mapping::new(file, 1, Access::Write).unwrap();
    let mappings = files.each_ref().map(map);
    for round in 0..ROUNDS {
        let (here, there) = (usize::from(round % 2), usize::from(1 - round % 2));
        flock(&files[here], FlockOperation::LockExclusive).unwrap();
        flock(&files[there], FlockOperation::NonBlockingLockShared).unwrap_err();
        assert_eq!(mappings[here].load(0, 1), [round]);
        mappings[here].store(0, &[round + 1]);
        mappings[here].sync().unwrap();
        flock(&files[here], FlockOperation::Unlock).unwrap();
    }
}
