use super::*;

const FILE: Gfid = Gfid { hi: 1, lo: 2 };

fn open(open_state: &OpenState) -> Registration {
    open_state.begin_open(FILE, &|| Ok(())).unwrap()
}

fn take(open_state: &OpenState) -> bool {
    open_state.take_if_idle(FILE, &|| Ok(())).unwrap()
}

#[test]
fn an_open_is_registered_once_and_released_once() {
    let open_state = OpenState::default();
    assert_eq!(open(&open_state), Registration::Needed);
    open_state.mark_registered(FILE);
    assert_eq!(open(&open_state), Registration::AlreadyRegistered);
    open_state.close(FILE);
    assert!(open_state.take_idle(8, Duration::ZERO).is_empty());
    open_state.close(FILE);
    assert_eq!(open_state.take_idle(8, Duration::ZERO), [FILE]);
    assert!(open_state.take_idle(8, Duration::ZERO).is_empty());
    open_state.finish_release(&[FILE]);
    assert_eq!(open(&open_state), Registration::Needed);
}

#[test]
fn reopen_before_release_needs_no_registration() {
    let open_state = OpenState::default();
    open(&open_state);
    open_state.mark_registered(FILE);
    open_state.close(FILE);
    assert_eq!(open(&open_state), Registration::AlreadyRegistered);
    assert!(!take(&open_state));
}

#[test]
fn open_waits_for_an_in_flight_release() {
    let open_state = Arc::new(OpenState::default());
    open(&open_state);
    open_state.mark_registered(FILE);
    open_state.close(FILE);
    assert!(take(&open_state));
    let opener = {
        let open_state = open_state.clone();
        std::thread::spawn(move || open(&open_state))
    };
    open_state.finish_release(&[FILE]);
    assert_eq!(opener.join().unwrap(), Registration::Needed);
}

#[test]
fn unlink_waits_for_an_in_flight_release() {
    let open_state = Arc::new(OpenState::default());
    open(&open_state);
    open_state.mark_registered(FILE);
    open_state.close(FILE);
    assert_eq!(open_state.take_idle(8, Duration::ZERO), [FILE]);
    let remover = {
        let open_state = open_state.clone();
        std::thread::spawn(move || take(&open_state))
    };
    open_state.finish_release(&[FILE]);
    assert!(!remover.join().unwrap());
}

#[test]
fn fencing_drops_locks_and_notifies_their_handles() {
    let open_state = OpenState::default();
    let lost = Arc::new(LostLocks::default());
    let lock = held_lock(7, lost.clone());
    let first = IncarnationNumber::default();
    assert_eq!(open_state.lock_granted(FILE, lock.clone(), first), Ok(()));
    assert!(open_state.holds_lock(FILE, 1, LockKind::LockPosix));
    assert!(!open_state.holds_lock(FILE, 1, LockKind::LockFlock));
    let all = LostLockSummary {
        locks: 1,
        files: vec![FILE],
    };
    assert_eq!(open_state.lose_locks(first), all);
    assert!(lost.is_set());
    let taken = open_state.take_locks_of(FILE, 1, LockKind::LockPosix);
    assert!(taken.is_empty());

    // A grant that arrives after its incarnation was fenced is lost.
    let lost = Arc::<LostLocks>::default();
    let lock = held_lock(7, lost.clone());
    let late = open_state.lock_granted(FILE, lock.clone(), first);
    assert_eq!(late, Err(FsError::Io));
    assert!(lost.is_set());
    assert!(!open_state.holds_lock(FILE, 1, LockKind::LockPosix));
    assert_eq!(open_state.lock_granted(FILE, lock, first.next()), Ok(()));
}

/// One thread unlocks the whole file while another with the same owner is granted a lock. If the
/// grant were dropped with the unlocked records, the lock would never be released.
#[test]
fn lock_granted_during_an_unlock_is_kept() {
    let open_state = OpenState::default();
    let lock = |handle| held_lock(handle, Arc::default());
    let incarnation = IncarnationNumber::default();
    open_state.lock_granted(FILE, lock(7), incarnation).unwrap();
    let taken = open_state.take_locks_of(FILE, 1, LockKind::LockPosix);
    assert_eq!(taken.len(), 1);
    assert!(!open_state.holds_lock(FILE, 1, LockKind::LockPosix));
    open_state.lock_granted(FILE, lock(8), incarnation).unwrap();
    assert!(open_state.holds_lock(FILE, 1, LockKind::LockPosix));
    // A lock whose release failed is still held, unless its session was fenced.
    open_state.restore_locks(FILE, taken.clone(), incarnation);
    assert_eq!(open_state.lose_locks(incarnation).locks, 2);
    open_state.restore_locks(FILE, taken.clone(), incarnation);
    assert!(taken[0].lost.is_set());
    assert!(!open_state.holds_lock(FILE, 1, LockKind::LockPosix));
}

/// The release may have been applied, or the session may have expired with its opens.
#[test]
fn a_file_whose_release_failed_is_registered_and_released_again() {
    let open_state = OpenState::default();
    open(&open_state);
    open_state.mark_registered(FILE);
    open_state.close(FILE);
    assert!(take(&open_state));
    open_state.abort_release(&[FILE]);
    assert_eq!(open(&open_state), Registration::Needed);
    open_state.close(FILE);
    assert_eq!(open_state.take_idle(8, Duration::ZERO), [FILE]);
}

#[test]
fn a_file_that_migrates_during_its_release_is_released_in_the_new_set() {
    for end_release in [OpenState::finish_release, OpenState::abort_release] {
        let table = Arc::new(OpenTable::default());
        let [old, new] = [0, 1].map(|set| OpenState::of(SetIndex(set), table.clone()));
        open(&old);
        old.mark_registered(FILE);
        assert!(old.accept_migration(FILE, SetIndex(1)));
        old.close(FILE);
        assert!(take(&old));
        old.lose_locks(IncarnationNumber::default());
        table.change_home(FILE, (SetIndex(0), SetIndex(1)), OpenAtTarget::Yes);
        end_release(&old, &[FILE]);
        assert_eq!(new.take_idle(8, Duration::ZERO), [FILE]);
        new.finish_release(&[FILE]);
        assert!(new.is_empty());
    }
}

#[test]
fn migrated_file_keeps_its_opens_and_locks() {
    let table = Arc::new(OpenTable::default());
    let [old, new] = [0, 1].map(|set| OpenState::of(SetIndex(set), table.clone()));
    open(&old);
    old.mark_registered(FILE);
    let lost = Arc::new(LostLocks::default());
    let lock = held_lock(7, lost.clone());
    let incarnation = IncarnationNumber::default();
    old.lock_granted(FILE, lock.clone(), incarnation).unwrap();
    assert!(new.reopen_batches().is_empty());
    assert_eq!(
        (table.migration_target(FILE), table.home(FILE)),
        (None, Some(SetIndex(0)))
    );

    // The file may be in either set: losing either session loses the lock, and both re-register the
    // open.
    assert!(old.accept_migration(FILE, SetIndex(1)));
    assert_eq!(table.migration_target(FILE), Some(SetIndex(1)));
    assert_eq!(new.reopen_batches().len(), 1);
    assert_eq!(old.reopen_batches().len(), 1);
    assert_eq!(new.lose_locks(incarnation).locks, 1);
    assert!(lost.is_set());
    let lost = Arc::<LostLocks>::default();
    let lock = held_lock(7, lost.clone());

    old.lock_granted(FILE, lock, incarnation).unwrap();
    let transfer = table.change_home(FILE, (SetIndex(0), SetIndex(1)), OpenAtTarget::Yes);
    assert_eq!(transfer, Some(Transfer::Complete));
    assert_eq!(table.home(FILE), Some(SetIndex(1)));
    assert_eq!(old.lose_locks(incarnation.next()).locks, 0);
    assert!(new.holds_lock(FILE, 1, LockKind::LockPosix));
    assert!(old.reopen_batches().is_empty());
    new.close(FILE);
    assert!(old.take_idle(8, Duration::ZERO).is_empty());
    assert_eq!(new.take_idle(8, Duration::ZERO), [FILE]);
}

#[test]
fn a_session_loss_makes_the_locks_of_every_set_suspect() {
    let table = Arc::new(OpenTable::default());
    let [here, there] = [0, 1].map(|set| OpenState::of(SetIndex(set), table.clone()));
    let lock = held_lock(7, Arc::default());
    let incarnation = IncarnationNumber::default();
    here.lock_granted(FILE, lock, incarnation).unwrap();
    let suspects = table.suspects();
    assert!(suspects.all().is_empty());

    assert_eq!(there.lose_locks(incarnation).locks, 0);
    let first = suspects.all()[0];
    assert_eq!((first.holder.handle, first.holder.process), (7, 100));
    suspects.clear(first);
    assert!(suspects.all().is_empty());

    assert_eq!(here.lose_locks(incarnation).locks, 1);
    suspects.clear(first);
    assert_eq!(suspects.all().len(), 1, "cleared by an outdated snapshot");
    suspects.closed(7, 2);
    assert_eq!(suspects.all().len(), 1, "cleared by another owner's close");
    suspects.closed(7, 1);
    assert!(suspects.all().is_empty());
}

#[test]
fn cancelled_migration_leaves_the_file_in_one_set() {
    let table = Arc::new(OpenTable::default());
    let [old, new] = [0, 1].map(|set| OpenState::of(SetIndex(set), table.clone()));
    open(&old);
    old.mark_registered(FILE);
    assert!(old.accept_migration(FILE, SetIndex(1)));
    assert!(!old.accept_migration(FILE, SetIndex(0)));
    assert_eq!(
        (table.migration_target(FILE), table.home(FILE)),
        (None, Some(SetIndex(0)))
    );
    assert!(new.reopen_batches().is_empty());
    // The primary that sends the next notice holds the file.
    assert!(new.accept_migration(FILE, SetIndex(2)));
    assert_eq!(table.home(FILE), Some(SetIndex(1)));
}

#[test]
fn waiting_for_a_release_is_interruptible() {
    let open_state = OpenState::default();
    open(&open_state);
    open_state.mark_registered(FILE);
    open_state.close(FILE);
    assert!(take(&open_state));
    let killed = || Err(FsError::Interrupted);
    assert_eq!(
        open_state.begin_open(FILE, &killed),
        Err(FsError::Interrupted)
    );
    assert_eq!(
        open_state.take_if_idle(FILE, &killed),
        Err(FsError::Interrupted)
    );
    open_state.finish_release(&[FILE]);
    assert_eq!(open(&open_state), Registration::Needed);
}

fn any_lock() -> HeldLock {
    held_lock(7, Arc::default())
}

#[test]
fn a_lock_survives_only_an_announced_migration_that_took_over_the_open() {
    use OpenAtTarget::{No, Yes};
    let (from, to) = (SetIndex(0), SetIndex(1));
    for (announced, at_target, expected) in [
        (Some(to), Yes, Transfer::Complete),
        (Some(to), No, Transfer::Missed),
        (Some(SetIndex(2)), Yes, Transfer::Missed),
        (None, Yes, Transfer::Missed),
        (None, No, Transfer::Missed),
    ] {
        let table = Arc::new(OpenTable::default());
        let [old, new] = [from, to].map(|set| OpenState::of(set, table.clone()));
        let (lock, incarnation) = (any_lock(), IncarnationNumber::default());
        open(&old);
        old.mark_registered(FILE);
        old.lock_granted(FILE, lock.clone(), incarnation).unwrap();
        assert!(announced.is_none_or(|set| old.accept_migration(FILE, set)));
        let change_home = || table.change_home(FILE, (from, to), at_target);
        assert_eq!((change_home(), change_home()), (Some(expected), None));

        let is_lost = expected == Transfer::Missed;
        assert_eq!(lock.lost.is_set(), is_lost);
        assert_eq!(table.suspects().all().len(), usize::from(is_lost));
        let late_grant = old.lock_granted(FILE, any_lock(), incarnation);
        assert_eq!(late_grant.is_err(), is_lost);
        assert_eq!(open(&new) == Registration::Needed, at_target == No);
    }
}

#[test]
fn announcements_for_closed_files_do_not_block_later_migrations() {
    let (state, to) = (OpenState::default(), SetIndex(1));
    open(&state);
    assert!(state.accept_migration(FILE, to));
    for lo in 0..3 * homes::MIGRATING_MAX as u64 {
        let closed = Gfid { hi: 9, lo };
        assert!(state.accept_migration(closed, to));
        // It may be opened again before its cutover.
        assert_eq!(state.table.migration_target(closed), Some(to));
        assert!(state.lock().migrating.len() <= homes::MIGRATING_MAX + 1);
    }
    assert_eq!(state.table.migration_target(FILE), Some(to));
}

fn held_lock(handle: u64, lost: Arc<LostLocks>) -> HeldLock {
    let holder = mount::Holder {
        handle,
        owner: 1,
        process: 100,
        requested_ms: 0,
        ..mount::Holder::default()
    };
    HeldLock::new(Store::default(), FILE, holder, LockKind::LockPosix, lost)
}

#[test]
fn an_idle_file_wakes_only_the_waiter_of_its_set() {
    let deadline = Duration::from_secs(60);
    let (here, there) = (SetIndex(0), SetIndex(1));
    for migrates_while_open in [false, true] {
        let table = Arc::new(OpenTable::default());
        let [busy, quiet] = [here, there].map(|set| OpenState::of(set, table.clone()));
        let (sender, woken) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(quiet.wait_idle(2 * deadline)));
        let began = Instant::now();
        while table.lock().became_idle.is_empty() {
            assert!(began.elapsed() < deadline);
            std::thread::yield_now();
        }

        open(&busy);
        busy.mark_registered(FILE);
        busy.close(FILE);
        assert!(take(&busy));
        busy.abort_release(&[FILE]);
        assert!(woken.recv_timeout(POLL_INTERVAL).is_err());

        if migrates_while_open {
            open(&busy);
            OpenState::of(there, table).accept_migration(FILE, there);
            busy.close(FILE);
        } else {
            table.change_home(FILE, (here, there), OpenAtTarget::Yes);
        }
        assert_eq!(woken.recv_timeout(deadline), Ok(true));
    }
}
