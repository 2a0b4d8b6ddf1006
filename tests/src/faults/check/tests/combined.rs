//! Histories with buffered writes, followers of the journal, and lock holders that are evicted.

use super::*;
use crate::faults::history::{Access, Batch, Guard, Hold};

const IO_ERROR: &str = "Input/output error (os error 5)";
const BATCH: Batch = Batch(Token(900));
const GUARD: Guard = Guard(0);
const OLD: Hold = Hold(GUARD, Token(901));
const NEW: Hold = Hold(GUARD, Token(902));
const STALE: &str = "an acknowledged write was lost, or a read was stale";
const UNFENCED: &str = "a former holder wrote after another had taken the lock";
const UNEXPLAINED: &str = "an application saw an error without reason";

fn span(from: u64, to: u64) -> ClientInterval {
    ClientInterval {
        client: ClientId(0),
        from: secs(from),
        to: secs(to),
    }
}

/// Returns rules in which `cause` affects client 0 from second `from` to second `to`.
fn window(cause: ErrorCause, from: u64, to: u64) -> Rules {
    Rules {
        error_windows: vec![ErrorWindow {
            span: span(from, to),
            cause,
        }],
        ..Rules::default()
    }
}

fn records(tokens: &[u64]) -> OpResult {
    OpResult::Records(tokens.iter().copied().map(Token).collect())
}

/// Client 0 overwrites token 1 with token 2, and client 1 then reads `seen`.
fn buffered_write_and_read(seen: u64) -> HistoryBuilder {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (0, 1), Op::Write(CELL, Token(1)), OpResult::Done)
        .ok(
            0,
            (2, 3),
            Op::BufferedWrite(BATCH, CELL, Token(2)),
            OpResult::Done,
        )
        .ok(1, (4, 5), Op::Read(CELL), OpResult::Token(Token(seen)));
    history
}

#[test]
fn only_a_stalled_client_may_hide_its_buffered_writes() {
    let flushed = |seen| {
        let mut history = buffered_write_and_read(seen);
        history.ok(0, (6, 7), Op::Flush(BATCH), OpResult::Done);
        history
    };
    flushed(2).assert_valid(&strict());
    flushed(1).assert_violation(&strict(), STALE);
    flushed(1).assert_violation(&window(ErrorCause::Stalled, 8, 9), STALE);
    flushed(1).assert_valid(&window(ErrorCause::Stalled, 3, 5));
    flushed(1)
        .ok(1, (8, 9), Op::Read(CELL), OpResult::Token(Token(1)))
        .assert_violation(&window(ErrorCause::Stalled, 3, 20), STALE);
}

#[test]
fn only_a_stalled_client_may_lose_its_buffered_writes() {
    let mut history = buffered_write_and_read(1);
    history.failed(0, (6, 7), Op::Flush(BATCH), IO_ERROR).ok(
        1,
        (8, 9),
        Op::Read(CELL),
        OpResult::Token(Token(1)),
    );
    history.assert_violation(&strict(), UNEXPLAINED);
    history.assert_violation(&window(ErrorCause::Stalled, 0, 1), UNEXPLAINED);
    history.assert_valid(&window(ErrorCause::Stalled, 3, 4));
    history
        .failed(0, (10, 11), Op::Read(CELL), IO_ERROR)
        .assert_violation(&window(ErrorCause::Stalled, 3, 20), UNEXPLAINED);
}

#[test]
fn follower_reads_neither_zeros_nor_an_old_size() {
    let followed = |result| {
        let mut history = HistoryBuilder::default();
        history
            .ok(0, (3, 4), Op::Append(Token(1)), OpResult::Done)
            .ok(0, (5, 6), Op::FollowJournal, result)
            .ok(1, (7, 8), Op::ReadJournal, records(&[1]));
        history
    };
    let prefix = |of: &[Token]| OpResult::Prefix {
        records: of.len(),
        sum: checksum_of(of),
    };
    followed(prefix(&[Token(1)])).assert_valid(&strict());
    followed(prefix(&[])).assert_violation(&strict(), "0 records were read when 1");
    followed(prefix(&[])).assert_valid(&resumed_at(5));
    followed(OpResult::Torn("zeros".to_owned())).assert_violation(&resumed_at(5), "a torn record");
}

#[test]
fn journal_that_stays_torn_is_detected() {
    HistoryBuilder::default()
        .ok(
            0,
            (0, 1),
            Op::ReadJournal,
            OpResult::Torn("zeros".to_owned()),
        )
        .assert_violation(&strict(), "a torn record");
}

/// Client 0 writes token 1 under the lock. Client 1 takes the lock, reads `seen` records and writes
/// token 2 by second 13.
fn takeover(seen: u64) -> HistoryBuilder {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (0, 1), Op::Acquire(OLD), OpResult::Number(0))
        .ok(
            0,
            (2, 3),
            Op::Guarded(OLD, Access::Locked, Token(1)),
            OpResult::Done,
        )
        .ok(1, (4, 11), Op::Acquire(NEW), OpResult::Number(seen))
        .ok(
            1,
            (12, 13),
            Op::Guarded(NEW, Access::Locked, Token(2)),
            OpResult::Done,
        );
    history
}

/// Returns rules in which client 0 is evicted, and knows it by second 20.
fn evicted() -> Rules {
    Rules {
        unaware: vec![span(3, 20)],
        ..window(ErrorCause::SessionLost, 3, 20)
    }
}

impl HistoryBuilder {
    fn guarded_files(&mut self, locked: &[u64], second: &[u64]) -> &mut Self {
        self.ok(1, (50, 51), Op::ReadLocked(GUARD), records(locked))
            .ok(1, (52, 53), Op::ReadSecond(GUARD), records(second))
    }
}

fn late(access: Access) -> Op {
    Op::Guarded(OLD, access, Token(3))
}

#[test]
fn former_holder_never_writes_to_the_locked_file() {
    takeover(1)
        .failed(0, (30, 31), late(Access::Locked), IO_ERROR)
        .guarded_files(&[1, 2], &[])
        .assert_valid(&evicted());
    takeover(1)
        .ok(0, (14, 15), late(Access::Locked), OpResult::Done)
        .guarded_files(&[1, 2, 3], &[])
        .assert_violation(&evicted(), UNFENCED);
    // A write that was blocked during the eviction may be applied before the takeover only.
    let blocked = |seen, locked: &[u64]| {
        let mut history = takeover(seen);
        history
            .failed(0, (4, 15), late(Access::Locked), IO_ERROR)
            .guarded_files(locked, &[]);
        history
    };
    blocked(2, &[1, 3, 2]).assert_valid(&evicted());
    blocked(1, &[1, 3, 2]).assert_violation(&evicted(), "two holders wrote at once");
    blocked(1, &[1, 2, 3]).assert_violation(&evicted(), "two holders wrote at once");
}

#[test]
fn former_holder_writes_to_other_files_only_until_the_mount_knows() {
    for (access, second) in [
        (Access::SecondOpen, &[3][..]),
        (Access::SecondByPath, &[3]),
        (Access::Private, &[]),
    ] {
        let written_at = |at| {
            let mut history = takeover(1);
            history
                .ok(0, (at, at + 1), late(access), OpResult::Done)
                .guarded_files(&[1, 2], second);
            history
        };
        written_at(16).assert_valid(&evicted());
        written_at(21).assert_violation(&evicted(), UNFENCED);
        written_at(16)
            .failed(
                0,
                (14, 15),
                Op::Guarded(OLD, Access::Locked, Token(4)),
                IO_ERROR,
            )
            .assert_violation(&evicted(), UNFENCED);
    }
    takeover(1)
        .failed(0, (21, 22), late(Access::SecondOpen), IO_ERROR)
        .guarded_files(&[1, 2], &[3])
        .assert_violation(&evicted(), UNFENCED);
}

#[test]
fn grant_that_arrives_after_its_revocation_does_not_count() {
    HistoryBuilder::default()
        .ok(0, (0, 14), Op::Acquire(OLD), OpResult::Number(0))
        .ok(1, (4, 11), Op::Acquire(NEW), OpResult::Number(0))
        .failed(0, (15, 16), late(Access::Locked), IO_ERROR)
        .ok(
            1,
            (17, 18),
            Op::Guarded(NEW, Access::Locked, Token(2)),
            OpResult::Done,
        )
        .guarded_files(&[2], &[])
        .assert_valid(&evicted());
}

#[test]
fn guarded_files_have_each_acknowledged_record_once() {
    takeover(1)
        .guarded_files(&[1, 2], &[])
        .assert_valid(&strict());
    takeover(0)
        .guarded_files(&[1, 2], &[])
        .assert_violation(&strict(), "the read under the lock was stale");
    takeover(1)
        .guarded_files(&[1], &[])
        .assert_violation(&strict(), "acknowledged and is lost");
    takeover(1)
        .guarded_files(&[1, 2, 2], &[])
        .assert_violation(&strict(), "repeated or unknown");
    takeover(1)
        .guarded_files(&[1, 2], &[7])
        .assert_violation(&strict(), "repeated or unknown");
    takeover(1)
        .ok(
            1,
            (50, 51),
            Op::ReadLocked(GUARD),
            OpResult::Torn("zeros".to_owned()),
        )
        .assert_violation(&strict(), "torn record");
}

#[test]
fn healthy_holder_sees_no_error() {
    takeover(1)
        .failed(
            1,
            (14, 15),
            Op::Guarded(NEW, Access::SecondOpen, Token(3)),
            IO_ERROR,
        )
        .assert_violation(&evicted(), UNEXPLAINED);
}
