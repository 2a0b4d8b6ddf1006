use super::*;

fn base_of(names: &[(u64, &str)]) -> ScannedRange {
    let mut base = ScannedRange {
        after: (0, vec![]),
        upto: None,
        entries: vec![],
        names: vec![],
    };
    for (hash, name) in names {
        let (at, len) = (base.names.len() as u32, name.len() as u8);
        base.names.extend_from_slice(name.as_bytes());
        base.entries.push(Entry {
            hash: *hash,
            at,
            len,
            kind: 8,
        });
    }
    base.sort();
    base
}

fn listed(batch: &Batch) -> Vec<(u64, String, u32)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    batch
        .names
        .iter()
        .map(|((hash, name), kind)| (*hash, text(name), *kind))
        .collect()
}

#[test]
fn equal_hashes_sort_by_name_and_added_entries_are_merged() {
    let base = base_of(&[(5, "b"), (5, "a"), (9, "c")]);
    let added = BTreeMap::from([
        ((5, b"b".to_vec()), 4),
        ((7, b"x".to_vec()), 4),
        ((9, b"d".to_vec()), 8),
    ]);
    let batch = merge(&base, &added, (5, b"a"), 2);
    assert_eq!(listed(&batch), [(5, "b".into(), 4), (7, "x".into(), 4)]);
    assert!(!batch.end);
    let batch = merge(&base, &added, (7, b"x"), 10);
    assert_eq!(listed(&batch), [(9, "c".into(), 8), (9, "d".into(), 8)]);
    assert!(batch.end);
}

#[test]
fn snapshot_count_is_bounded_and_idle_snapshots_are_dropped() {
    let listings = ListingCache::new();
    let dir = |number| Gfid { hi: 1, lo: number };
    let most = (SNAPSHOTS_BYTES_MAX / SNAPSHOT_OVERHEAD_BYTES) as u64;
    for number in 0..most + 10 {
        listings.get(dir(number), dir(number));
    }
    let len = || listings.state.lock().snapshots.len() as u64;
    assert!(len() <= most && len() >= most / 2, "{}", len());
    listings.drop_idle();
    let last = dir(most + 9);
    let snapshot = listings.get(last, last);
    listings.charge_snapshot(last, &snapshot, 100);
    listings.add_entry(last, b"name", libc::S_IFREG);
    let expected = SNAPSHOT_OVERHEAD_BYTES + 100 + ADDED_OVERHEAD_BYTES + 4;
    listings.drop_idle();
    let all = listings.state.lock();
    assert_eq!(
        (all.snapshots.len(), all.used.len(), all.bytes),
        (1, 1, expected)
    );
    drop(all);
    listings.drop_idle();
    assert_eq!((len(), listings.state.lock().bytes), (0, 0));
}

#[test]
fn entries_that_do_not_fit_are_left_to_the_next_pass() {
    let mut base = base_of(&[(1, "a"), (2, "bb"), (3, "c"), (4, "dd")]);
    base.halve();
    assert_eq!(base.upto, Some((2, b"bb".to_vec())));
    assert!(base.covers((1, b"z")) && !base.covers((2, b"bb")) && base.covers((0, b"")));
    let added = BTreeMap::from([((3, b"late".to_vec()), 8)]);
    let batch = merge(&base, &added, (0, b""), 10);
    assert_eq!(listed(&batch), [(1, "a".into(), 8), (2, "bb".into(), 8)]);
    assert_eq!(
        (batch.end, batch.covered),
        (false, Some((2, b"bb".to_vec())))
    );
}
