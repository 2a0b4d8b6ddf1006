use super::*;

fn object(lo: u64, counter: u64, size: u64) -> Object {
    Object {
        gfid: Some(Gfid { hi: 7, lo }),
        mode: libc::S_IFREG | 0o644,
        size,
        attr_counter: counter,
        data_counter: counter,
        ..Default::default()
    }
}

fn table() -> Inodes {
    Inodes::new(Gfid::ROOT, Duration::from_secs(60), Default::default())
}

#[test]
fn the_kernel_never_gets_older_attributes_than_it_has() {
    let inodes = table();
    let before = Instant::now();
    inodes
        .add_lookup(&object(9, 5, 500), Instant::now())
        .unwrap();
    // Requested before the newer attributes arrived, so this reply was reordered.
    assert_eq!(
        inodes
            .update_attrs(&object(9, 4, 400), before)
            .unwrap()
            .size,
        500
    );
    assert_eq!(inodes.unexpired_attrs(NodeId(9)).unwrap().0.size, 500);
    // Requested afterwards: the server's history itself has changed.
    let afterwards = Instant::now() + Duration::from_millis(2);
    let learned = inodes.update_attrs(&object(9, 4, 400), afterwards).unwrap();
    assert_eq!(learned.size, 400);
}

#[test]
fn lookups_are_counted_and_forgotten() {
    let inodes = table();
    inodes.add_lookup(&object(9, 1, 0), Instant::now()).unwrap();
    inodes.add_lookup(&object(9, 1, 0), Instant::now()).unwrap();
    inodes.forget(NodeId(9), 1);
    assert_eq!(inodes.gfid(NodeId(9)), Ok(Gfid { hi: 7, lo: 9 }));
    inodes.forget(NodeId(9), 1);
    assert_eq!(inodes.gfid(NodeId(9)), Err(FsError::Stale));
    assert_eq!(inodes.len(), 1);
}

#[test]
fn inode_number_collision_is_detected() {
    let inodes = table();
    inodes.add_lookup(&object(9, 1, 0), Instant::now()).unwrap();
    let twin = Object {
        gfid: Some(Gfid { hi: 8, lo: 9 }),
        ..object(9, 1, 0)
    };
    assert_eq!(inodes.add_lookup(&twin, Instant::now()), Err(FsError::Io));
    // A reply about the colliding object does not affect the first.
    inodes.update_attrs(&Object { size: 77, ..twin }, Instant::now());
    assert_eq!(inodes.unexpired_attrs(NodeId(9)).unwrap().0.size, 0);
}

#[test]
fn kernel_size_is_stale_until_new_attributes_are_reported() {
    let inodes = table();
    let node = inodes
        .add_lookup(&object(9, 5, 0), Instant::now())
        .unwrap()
        .0;
    assert!(
        !inodes.is_kernel_size_stale(node, 6),
        "no size was reported yet"
    );
    inodes.record_reported(
        node,
        &Attrs {
            data_counter: 5,
            ..Attrs::default()
        },
    );
    assert!(!inodes.is_kernel_size_stale(node, 5));
    inodes.update_attrs(&object(9, 6, 0), Instant::now());
    assert!(inodes.is_kernel_size_stale(node, 6));
    inodes.record_reported(
        node,
        &Attrs {
            data_counter: 6,
            ..Attrs::default()
        },
    );
    assert!(!inodes.is_kernel_size_stale(node, 6));
    // The TTL does not matter: it is unknown when the kernel received the reply.
    let inodes = Inodes::new(Gfid::ROOT, Duration::ZERO, Default::default());
    inodes.add_lookup(&object(9, 5, 0), Instant::now()).unwrap();
    inodes.record_reported(
        node,
        &Attrs {
            data_counter: 5,
            ..Attrs::default()
        },
    );
    inodes.update_attrs(&object(9, 6, 0), Instant::now());
    assert!(inodes.is_kernel_size_stale(node, 6));
    // The kernel keeps its cached size on writeback.
    inodes.record_write(node, 7, WriteOrigin::Writeback);
    assert!(inodes.is_kernel_size_stale(node, 7));
    inodes.record_write(node, 7, WriteOrigin::Syscall);
    assert!(!inodes.is_kernel_size_stale(node, 7));
}

#[test]
fn pages_stay_valid_only_without_remote_writes() {
    let inodes = table();
    inodes.add_lookup(&object(9, 5, 0), Instant::now()).unwrap();
    let node = NodeId(9);
    assert_eq!(inodes.validate_pages(node, 5), PageCacheState::Empty);
    assert_eq!(inodes.validate_pages(node, 5), PageCacheState::Current);
    inodes.record_write(node, 6, WriteOrigin::Syscall);
    assert_eq!(inodes.validate_pages(node, 6), PageCacheState::Current);
    inodes.record_write(node, 8, WriteOrigin::Syscall);
    assert_eq!(inodes.validate_pages(node, 8), PageCacheState::Stale);
    inodes.record_pages_invalidated(node, 8);
    assert_eq!(inodes.validate_pages(node, 8), PageCacheState::Current);
    assert_eq!(inodes.validate_pages(node, 0), PageCacheState::Stale);
    inodes.record_pages_invalidated(node, 0);
    assert_eq!(
        inodes.validate_pages(node, 8),
        PageCacheState::Stale,
        "the page content is unknown"
    );
}

/// Two processes on one mount are granted a shared lock at the same time. The second must not read
/// the pages that the kernel has yet to invalidate for the first.
#[test]
fn pages_are_stale_for_all_callers_until_invalidated() {
    let inodes = table();
    inodes.add_lookup(&object(9, 5, 0), Instant::now()).unwrap();
    let node = NodeId(9);
    inodes.validate_pages(node, 5);
    assert_eq!(
        inodes.validate_pages(node, 6),
        PageCacheState::Stale,
        "first process"
    );
    assert_eq!(
        inodes.validate_pages(node, 6),
        PageCacheState::Stale,
        "second process"
    );
    inodes.record_write(node, 7, WriteOrigin::Syscall);
    assert!(!inodes.has_pages(node, 7));
    inodes.record_pages_invalidated(node, 6);
    assert_eq!(
        inodes.validate_pages(node, 7),
        PageCacheState::Stale,
        "version 7 was written meanwhile"
    );
    inodes.record_pages_invalidated(node, 7);
    assert_eq!(inodes.validate_pages(node, 7), PageCacheState::Current);
}

#[test]
fn every_reader_waits_until_a_new_size_has_been_raised() {
    let (inodes, node, sent_at) = (table(), NodeId(9), Instant::now());
    let report = |size| {
        let (_, attrs, _) = inodes.add_lookup(&object(9, 1, size), sent_at).unwrap();
        inodes.record_reported(node, &attrs);
        inodes.needs_refresh(node, &attrs)
    };
    assert!(!report(0));
    // The last reply was overtaken, and is not a truncate.
    assert_eq!([16, 16, 8].map(report), [true; 3]);
    inodes.record_size_raised(node, 16);
    assert!(!report(16));
}
