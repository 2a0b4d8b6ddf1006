use super::*;

const FILE: Gfid = Gfid { hi: 1, lo: 2 };

fn open(holdings: &Holdings) -> Registration {
    holdings.begin_open(FILE, &|| Ok(())).unwrap()
}

fn take(holdings: &Holdings) -> bool {
    holdings.take_if_idle(FILE, &|| Ok(())).unwrap()
}

#[test]
fn an_open_is_registered_once_and_released_once() {
    let holdings = Holdings::default();
    assert_eq!(open(&holdings), Registration::Needed);
    holdings.registered(FILE);
    assert_eq!(open(&holdings), Registration::Known);
    holdings.close(FILE);
    assert!(holdings.take_idle(8, Duration::ZERO).is_empty());
    holdings.close(FILE);
    assert_eq!(holdings.take_idle(8, Duration::ZERO), [FILE]);
    assert!(holdings.take_idle(8, Duration::ZERO).is_empty());
    holdings.released(&[FILE]);
    assert_eq!(open(&holdings), Registration::Needed);
}

#[test]
fn a_reopen_before_the_release_needs_nothing() {
    let holdings = Holdings::default();
    open(&holdings);
    holdings.registered(FILE);
    holdings.close(FILE);
    assert_eq!(open(&holdings), Registration::Known);
    assert!(!take(&holdings));
}

#[test]
fn an_open_waits_for_the_release_that_is_under_way() {
    let holdings = Arc::new(Holdings::default());
    open(&holdings);
    holdings.registered(FILE);
    holdings.close(FILE);
    assert!(take(&holdings));
    let opener = {
        let holdings = holdings.clone();
        std::thread::spawn(move || open(&holdings))
    };
    holdings.released(&[FILE]);
    assert_eq!(opener.join().unwrap(), Registration::Needed);
}

#[test]
fn a_removal_waits_for_the_release_that_is_under_way() {
    let holdings = Arc::new(Holdings::default());
    open(&holdings);
    holdings.registered(FILE);
    holdings.close(FILE);
    assert_eq!(holdings.take_idle(8, Duration::ZERO), [FILE]);
    let remover = {
        let holdings = holdings.clone();
        std::thread::spawn(move || take(&holdings))
    };
    holdings.released(&[FILE]);
    assert!(!remover.join().unwrap());
}

#[test]
fn a_fence_takes_the_locks_and_tells_their_handles() {
    let holdings = Holdings::default();
    let lost = Arc::new(AtomicBool::new(false));
    let lock = HeldLock {
        owner: 1,
        process: 100,
        requested_at: Duration::ZERO,
        handle: 7,
        kind: LockKind::LockPosix,
        lost: lost.clone(),
    };
    let first = LifeNumber::default();
    assert_eq!(holdings.lock_granted(FILE, lock.clone(), first), Ok(()));
    assert!(holdings.holds_lock(FILE, 1, LockKind::LockPosix));
    assert!(!holdings.holds_lock(FILE, 1, LockKind::LockFlock));
    let all = Lost {
        locks: 1,
        files: vec![FILE],
    };
    assert_eq!(holdings.lose_locks(first), all);
    assert!(lost.load(Ordering::Acquire));
    let taken = holdings.take_locks_of(FILE, 1, LockKind::LockPosix);
    assert!(taken.is_empty());

    // A grant that arrives after its incarnation was fenced is lost.
    lost.store(false, Ordering::Release);
    let late = holdings.lock_granted(FILE, lock.clone(), first);
    assert_eq!(late, Err(FsError::Io));
    assert!(lost.load(Ordering::Acquire));
    assert!(!holdings.holds_lock(FILE, 1, LockKind::LockPosix));
    assert_eq!(holdings.lock_granted(FILE, lock, first.next()), Ok(()));
}

/// One thread unlocks the whole file while another with the same owner is granted a lock. If the
/// grant were dropped with the unlocked records, the lock would never be released.
#[test]
fn a_grant_while_others_are_given_up_is_remembered() {
    let holdings = Holdings::default();
    let lock = |handle| HeldLock {
        owner: 1,
        process: 100,
        requested_at: Duration::ZERO,
        handle,
        kind: LockKind::LockPosix,
        lost: Arc::default(),
    };
    let life = LifeNumber::default();
    holdings.lock_granted(FILE, lock(7), life).unwrap();
    let taken = holdings.take_locks_of(FILE, 1, LockKind::LockPosix);
    assert_eq!(taken.len(), 1);
    assert!(!holdings.holds_lock(FILE, 1, LockKind::LockPosix));
    holdings.lock_granted(FILE, lock(8), life).unwrap();
    assert!(holdings.holds_lock(FILE, 1, LockKind::LockPosix));
    // A lock whose release failed is still held, unless its session was fenced.
    holdings.put_back(FILE, taken.clone(), life);
    assert_eq!(holdings.lose_locks(life).locks, 2);
    holdings.put_back(FILE, taken.clone(), life);
    assert!(taken[0].lost.load(Ordering::Acquire));
    assert!(!holdings.holds_lock(FILE, 1, LockKind::LockPosix));
}

#[test]
fn an_open_that_a_fence_found_under_release_is_not_believed_to_be_registered() {
    let holdings = Holdings::default();
    for is_fenced in [false, true] {
        open(&holdings);
        holdings.registered(FILE);
        holdings.close(FILE);
        assert!(take(&holdings));
        if is_fenced {
            holdings.lose_locks(LifeNumber::default());
            assert!(holdings.reopen_in_pieces().is_empty());
        }
        holdings.not_released(&[FILE]);
        let expected = match is_fenced {
            true => Registration::Needed,
            false => Registration::Known,
        };
        assert_eq!(open(&holdings), expected);
        holdings.close(FILE);
    }
}

#[test]
fn a_file_that_moves_takes_its_opens_and_locks_along() {
    let table = Arc::new(Table::default());
    let [old, new] = [0, 1].map(|set| Holdings::of(SetIndex(set), table.clone()));
    open(&old);
    old.registered(FILE);
    let lost = Arc::new(AtomicBool::new(false));
    let lock = HeldLock {
        owner: 1,
        process: 100,
        requested_at: Duration::ZERO,
        handle: 7,
        kind: LockKind::LockFlock,
        lost: lost.clone(),
    };
    let life = LifeNumber::default();
    old.lock_granted(FILE, lock.clone(), life).unwrap();
    assert!(new.reopen_in_pieces().is_empty());
    assert_eq!((table.moving_to(FILE), table.home(FILE)), (None, None));

    // The file may be in either set: losing either session loses the lock, and both re-register the
    // open.
    assert!(old.may_move(FILE, SetIndex(1)));
    assert_eq!(table.moving_to(FILE), Some(SetIndex(1)));
    assert_eq!(new.reopen_in_pieces().len(), 1);
    assert_eq!(old.reopen_in_pieces().len(), 1);
    assert_eq!(new.lose_locks(life).locks, 1);
    assert!(lost.swap(false, Ordering::AcqRel));

    old.lock_granted(FILE, lock, life).unwrap();
    table.has_moved(FILE, SetIndex(1));
    assert_eq!(table.home(FILE), Some(SetIndex(1)));
    assert_eq!(old.lose_locks(life.next()).locks, 0);
    assert!(new.holds_lock(FILE, 1, LockKind::LockFlock));
    assert!(old.reopen_in_pieces().is_empty());
    new.close(FILE);
    assert!(old.take_idle(8, Duration::ZERO).is_empty());
    assert_eq!(new.take_idle(8, Duration::ZERO), [FILE]);
}

#[test]
fn a_session_loss_makes_the_locks_of_every_set_suspect() {
    let table = Arc::new(Table::default());
    let [here, there] = [0, 1].map(|set| Holdings::of(SetIndex(set), table.clone()));
    let lock = HeldLock {
        owner: 1,
        process: 100,
        requested_at: Duration::ZERO,
        handle: 7,
        kind: LockKind::LockPosix,
        lost: Arc::default(),
    };
    let life = LifeNumber::default();
    here.lock_granted(FILE, lock, life).unwrap();
    let suspects = table.suspects();
    assert!(suspects.all().is_empty());

    assert_eq!(there.lose_locks(life).locks, 0);
    let first = suspects.all()[0];
    assert_eq!((first.handle, first.process), (7, 100));
    suspects.clear(first);
    assert!(suspects.all().is_empty());

    assert_eq!(here.lose_locks(life).locks, 1);
    suspects.clear(first);
    assert_eq!(suspects.all().len(), 1, "cleared by an outdated snapshot");
    suspects.closed(7, 2);
    assert_eq!(suspects.all().len(), 1, "cleared by another owner's close");
    suspects.closed(7, 1);
    assert!(suspects.all().is_empty());
}

#[test]
fn a_file_that_stays_is_in_one_set_again() {
    let table = Arc::new(Table::default());
    let [old, new] = [0, 1].map(|set| Holdings::of(SetIndex(set), table.clone()));
    open(&old);
    old.registered(FILE);
    assert!(old.may_move(FILE, SetIndex(1)));
    assert!(!old.may_move(FILE, SetIndex(0)));
    assert_eq!((table.moving_to(FILE), table.home(FILE)), (None, None));
    assert!(new.reopen_in_pieces().is_empty());
    // The primary that sends the next notice holds the file.
    assert!(new.may_move(FILE, SetIndex(2)));
    assert_eq!(table.home(FILE), Some(SetIndex(1)));
}

#[test]
fn who_waits_for_a_release_can_be_killed() {
    let holdings = Holdings::default();
    open(&holdings);
    holdings.registered(FILE);
    holdings.close(FILE);
    assert!(take(&holdings));
    let killed = || Err(FsError::Interrupted);
    assert_eq!(
        holdings.begin_open(FILE, &killed),
        Err(FsError::Interrupted)
    );
    assert_eq!(
        holdings.take_if_idle(FILE, &killed),
        Err(FsError::Interrupted)
    );
    holdings.released(&[FILE]);
    assert_eq!(open(&holdings), Registration::Needed);
}
