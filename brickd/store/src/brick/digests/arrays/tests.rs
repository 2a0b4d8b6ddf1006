use std::fs::File;

use proptest::prelude::*;

use super::*;

const FILE: Gfid = Gfid { hi: 1, lo: 2 };
const KEPT: Gfid = Gfid { hi: 1 << 60, lo: 3 };
const BLOCKS: u64 = 1 << 20;

fn write(arrays: &Arrays, private: &File, gfid: Gfid, sums: &Sums) {
    let update = Update {
        truncate_to: None,
        cleared: &[],
        sums,
    };
    arrays.update(private.as_fd(), gfid, &update).unwrap();
}

/// Returns the nonzero checksums in `array`.
fn content(array: &Array) -> Sums {
    let mut all = Sums::new();
    let mut next = 0;
    while let Some(first) = array.next_stored(next).unwrap() {
        let mut page = [0; 1_024];
        array.read(first, &mut page).unwrap();
        all.extend((first..).zip(page).filter(|it| it.1 != 0));
        next = first + page.len() as u64;
    }
    all
}

fn scattered(count: u64, seed: u64) -> Sums {
    let hash = |it: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&it.to_le_bytes(), seed);
    Sums::from_iter((0..count).map(|it| (hash(it) % BLOCKS, (hash(it) >> 32) as Sum | 1)))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(12) })]
    #[test]
    fn an_array_and_its_log_hold_what_was_stored(
        steps in prop::collection::vec((0..8u8, 0..BLOCKS, 0..4_000u64), 1..24),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let private = File::open(directory.path()).unwrap();
        let mut arrays = Arrays::default();
        let mut expected = scattered(1, 0);
        let mut gfid = FILE;
        write(&arrays, &private, gfid, &expected);
        for (kind, at, count) in steps {
            let sums = match kind {
                0 => Sums::from_iter((at..at + 2 * count).map(|it| (it, it as Sum | 1))),
                _ => scattered(count, at),
            };
            let cleared = Vec::from_iter((kind == 1).then_some(at..at + 1 + 100 * count));
            let truncate_to = (kind == 2).then_some(at);
            expected.retain(|it, _| {
                truncate_to.is_none_or(|len| *it < len) && !cleared.iter().any(|range| range.contains(it))
            });
            expected.extend(&sums);
            let update = Update { truncate_to, cleared: &cleared, sums: &sums };
            arrays.update(private.as_fd(), gfid, &update).unwrap();
            if kind == 3 {
                arrays = Arrays::default();
            }
            if kind == 4 {
                arrays.rename(private.as_fd(), std::mem::replace(&mut gfid, KEPT), KEPT).unwrap();
            }
            assert!(content(&arrays.open(private.as_fd(), gfid).unwrap().unwrap()) == expected);
        }
        assert!(content(&Arrays::open_read_only(private.as_fd(), gfid).unwrap().unwrap()) == expected);
        arrays.remove(private.as_fd(), gfid).unwrap();
        assert!(Arrays::default().open(private.as_fd(), gfid).unwrap().is_none());
    }
}

#[test]
fn a_log_is_merged_when_too_many_files_have_logs() {
    let directory = tempfile::tempdir().unwrap();
    let private = File::open(directory.path()).unwrap();
    let arrays = Arrays::default();
    let files = Vec::from_iter((0..260).map(|lo| (Gfid { hi: 1, lo }, scattered(8, lo))));
    for (gfid, sums) in &files {
        write(&arrays, &private, *gfid, sums);
    }
    let logs = std::fs::read_dir(directory.path().join("digest/log")).unwrap();
    assert_eq!(logs.count(), 256);
    let arrays = Arrays::default();
    for (gfid, sums) in files {
        assert!(content(&arrays.open(private.as_fd(), gfid).unwrap().unwrap()) == sums);
    }
}
