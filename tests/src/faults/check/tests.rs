//! Tests that the checker rejects invalid histories and accepts valid ones.

mod combined;

use std::time::Duration;

use super::*;
use crate::faults::history::{
    Cell, Lock, LockHold, Name, Namespace, Op, OpResult, Outcome, Time, Token, checksum_of,
};

/// Builds a history with timestamps in whole seconds.
#[derive(Default)]
struct HistoryBuilder(Vec<Entry>);

impl HistoryBuilder {
    fn push(
        &mut self,
        client: u8,
        times: (u64, Option<u64>),
        op: Op,
        outcome: Outcome,
    ) -> &mut Self {
        self.0.push(Entry {
            client: ClientId(client),
            start: secs(times.0),
            end: times.1.map(secs),
            op,
            outcome,
        });
        self
    }

    fn ok(&mut self, client: u8, (from, to): (u64, u64), op: Op, answer: OpResult) -> &mut Self {
        self.push(client, (from, Some(to)), op, Outcome::Completed(answer))
    }

    fn failed(&mut self, client: u8, (from, to): (u64, u64), op: Op, error: &str) -> &mut Self {
        self.push(
            client,
            (from, Some(to)),
            op,
            Outcome::Failed(error.to_owned()),
        )
    }

    fn violations(&self, rules: &Rules) -> Vec<Violation> {
        let mut entries = self.0.clone();
        entries.sort_by_key(|entry| entry.start);
        let verdict = check_history(&entries, rules);
        assert_eq!(verdict.undecided, 0);
        verdict.violations
    }

    #[track_caller]
    fn assert_valid(&self, rules: &Rules) {
        assert_eq!(self.violations(rules), Vec::new());
    }

    #[track_caller]
    fn assert_violation(&self, rules: &Rules, what: &str) {
        let found = self.violations(rules);
        let report: String = found.iter().map(Violation::to_string).collect();
        assert!(report.contains(what), "{what:?} is not in {report:?}");
    }
}

fn secs(seconds: u64) -> Time {
    Time(0).after(Duration::from_secs(seconds))
}

fn strict() -> Rules {
    Rules::default()
}

/// Returns rules in which client 0 is paused until second `to`.
fn resumed_at(to: u64) -> Rules {
    let pause = ClientInterval {
        client: ClientId(0),
        from: secs(2),
        to: secs(to),
    };
    Rules {
        pauses: vec![pause],
        ..Rules::default()
    }
}

/// Returns rules that allow every error of `client`, as if it had been killed.
fn killed(client: u8) -> Rules {
    let span = ClientInterval {
        client: ClientId(client),
        from: Time(0),
        to: Time::NEVER,
    };
    Rules {
        error_windows: vec![ErrorWindow {
            span,
            cause: ErrorCause::ClientKilled,
        }],
        ..Rules::default()
    }
}

const A: Name = file(0);
const B: Name = file(1);
const CELL: Cell = Cell(3);
const NO_ORDER: &str = "no order of the changes explains";

const fn file(index: u8) -> Name {
    Name {
        space: Namespace::Files,
        index,
    }
}

fn tree(index: u8) -> Name {
    Name {
        space: Namespace::Trees,
        index,
    }
}

#[test]
fn valid_history_is_accepted() {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 2), Op::Create(A, Token(1)), OpResult::Done)
        .ok(1, (1, 3), Op::Lookup(A), OpResult::Empty)
        .ok(0, (3, 4), Op::Fill(Token(1)), OpResult::Done)
        .ok(1, (5, 6), Op::Lookup(A), OpResult::Token(Token(1)))
        .ok(1, (6, 8), Op::Create(A, Token(2)), OpResult::Exists)
        .ok(0, (6, 9), Op::Rename(A, B), OpResult::Done)
        .ok(1, (10, 11), Op::Replace(B, Token(3)), OpResult::Done)
        .ok(0, (12, 13), Op::Lookup(A), OpResult::NotFound)
        .ok(0, (13, 14), Op::Remove(B), OpResult::Done)
        .ok(0, (14, 15), Op::Remove(B), OpResult::NotFound)
        .ok(
            0,
            (15, 16),
            Op::List(Namespace::Files),
            OpResult::Names(vec![]),
        );
    history.assert_valid(&strict());
}

#[test]
fn lost_acknowledged_file_is_detected() {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(1, (3, 4), Op::Lookup(A), OpResult::NotFound);
    history.assert_violation(&strict(), NO_ORDER);
    history.assert_violation(&resumed_at(5), NO_ORDER);
}

#[test]
fn reappearing_unlinked_name_is_detected() {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(0, (3, 4), Op::Remove(A), OpResult::Done)
        .ok(1, (5, 6), Op::Lookup(A), OpResult::NotFound)
        .ok(1, (7, 8), Op::Lookup(A), OpResult::Token(Token(1)));
    history.assert_violation(&strict(), NO_ORDER);
    // Also invalid with a dentry cache, because the client removed the name itself.
    let mut own = HistoryBuilder::default();
    own.ok(0, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(0, (3, 4), Op::Remove(A), OpResult::Done)
        .ok(0, (5, 6), Op::Lookup(A), OpResult::Token(Token(1)));
    own.assert_violation(&resumed_at(5), NO_ORDER);
}

#[test]
fn stale_dentry_is_allowed_only_for_one_term_after_a_pause() {
    let mut history = HistoryBuilder::default();
    history
        .ok(1, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(1, (10, 11), Op::Replace(A, Token(2)), OpResult::Done)
        .ok(0, (12, 13), Op::Lookup(A), OpResult::Token(Token(1)));
    history.assert_valid(&resumed_at(12));
    history.assert_violation(&resumed_at(11), NO_ORDER);
    history.assert_violation(&strict(), NO_ORDER);
}

#[test]
fn only_a_racing_rename_may_be_a_noop() {
    let renamed_at = |start| {
        let mut history = HistoryBuilder::default();
        history
            .ok(0, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
            .ok(1, (3, 5), Op::Rename(A, B), OpResult::Done)
            .ok(0, (start, 7), Op::Rename(A, B), OpResult::Done);
        history
    };
    renamed_at(4).assert_valid(&strict());
    renamed_at(6).assert_violation(&strict(), NO_ORDER);
}

#[test]
fn impossible_create_rename_and_remove_results_are_detected() {
    let mut twice = HistoryBuilder::default();
    twice
        .ok(0, (1, 4), Op::Create(A, Token(1)), OpResult::Done)
        .ok(1, (2, 3), Op::Create(A, Token(2)), OpResult::Done);
    twice.assert_violation(&strict(), NO_ORDER);
    let mut moved = HistoryBuilder::default();
    moved
        .ok(0, (1, 2), Op::Create(tree(0), Token(1)), OpResult::Done)
        .ok(0, (3, 4), Op::Create(tree(1), Token(2)), OpResult::Done)
        .ok(1, (5, 6), Op::Rename(tree(0), tree(1)), OpResult::Done);
    moved.assert_violation(&strict(), NO_ORDER);
    let mut wrong = HistoryBuilder::default();
    wrong
        .ok(0, (1, 2), Op::Create(tree(0), Token(1)), OpResult::Done)
        .ok(1, (5, 6), Op::Remove(tree(0)), OpResult::Token(Token(9)));
    wrong.assert_violation(&strict(), NO_ORDER);
}

#[test]
fn failed_operation_takes_effect_at_most_once() {
    let mut history = HistoryBuilder::default();
    history
        .ok(1, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .failed(0, (3, 4), Op::Remove(A), "killed")
        .ok(1, (5, 6), Op::Lookup(A), OpResult::Token(Token(1)))
        .ok(1, (7, 8), Op::Lookup(A), OpResult::NotFound)
        .ok(1, (9, 10), Op::Replace(A, Token(2)), OpResult::Done);
    history.assert_valid(&killed(0));
    history.ok(1, (11, 12), Op::Lookup(A), OpResult::NotFound);
    history.assert_violation(&killed(0), NO_ORDER);
}

#[test]
fn wrong_listing_is_detected() {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(0, (3, 4), Op::Lookup(A), OpResult::Token(Token(1)));
    let listed = |names| {
        let mut history = HistoryBuilder(history.0.clone());
        history.ok(
            0,
            (5, 6),
            Op::List(Namespace::Files),
            OpResult::Names(names),
        );
        history
    };
    listed(vec![A]).assert_valid(&strict());
    listed(vec![]).assert_violation(&strict(), "the last listing");
    listed(vec![A, A]).assert_violation(&strict(), "shows a name twice");
}

#[test]
fn listing_is_compared_only_with_fresh_lookups() {
    let mut history = HistoryBuilder::default();
    history
        .ok(1, (1, 2), Op::Replace(A, Token(1)), OpResult::Done)
        .ok(1, (3, 4), Op::Remove(A), OpResult::Token(Token(1)))
        .ok(0, (5, 6), Op::Lookup(A), OpResult::Token(Token(1)))
        .ok(
            0,
            (7, 8),
            Op::List(Namespace::Files),
            OpResult::Names(vec![]),
        );
    history.assert_valid(&resumed_at(5));
    history.ok(1, (9, 10), Op::Lookup(A), OpResult::NotFound);
    history.assert_valid(&resumed_at(5));
    history.ok(
        0,
        (11, 12),
        Op::List(Namespace::Files),
        OpResult::Names(vec![A]),
    );
    history.assert_violation(&resumed_at(5), "the last listing");
}

#[test]
fn torn_reads_are_allowed_only_during_a_write() {
    let torn = || OpResult::Torn("half".to_owned());
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 9), Op::Fill(Token(1)), OpResult::Done)
        .ok(0, (1, 9), Op::Write(CELL, Token(2)), OpResult::Done)
        .ok(1, (2, 3), Op::Read(CELL), torn())
        .ok(1, (2, 3), Op::Lookup(A), torn());
    history.assert_valid(&strict());
    let mut after = HistoryBuilder(history.0.clone());
    after.ok(1, (10, 11), Op::Read(CELL), torn());
    after.assert_violation(&strict(), "a torn record was read");
    history.ok(1, (10, 11), Op::Lookup(A), torn());
    history.assert_violation(&strict(), "a torn file was read");
}

#[test]
fn lost_overwrite_or_stale_read_is_detected() {
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (0, 1), Op::Write(CELL, Token(1)), OpResult::Done)
        .ok(0, (2, 5), Op::Write(CELL, Token(2)), OpResult::Done)
        .ok(1, (3, 4), Op::Read(CELL), OpResult::Token(Token(1)))
        .ok(1, (4, 5), Op::Read(CELL), OpResult::Token(Token(2)));
    history.assert_valid(&strict());
    let then = |at: (u64, u64), value: u64| {
        let mut history = HistoryBuilder(history.0.clone());
        history.ok(0, at, Op::Read(CELL), OpResult::Token(Token(value)));
        history
    };
    then((6, 7), 2).assert_valid(&strict());
    then((6, 7), 1).assert_violation(&strict(), "lost, or a read was stale");
    then((6, 7), 9).assert_violation(&strict(), "never written");
    // The new value is acknowledged although nobody has read it yet.
    let mut unread = HistoryBuilder::default();
    unread
        .ok(0, (0, 1), Op::Write(CELL, Token(1)), OpResult::Done)
        .ok(0, (2, 3), Op::Write(CELL, Token(2)), OpResult::Done)
        .ok(1, (4, 5), Op::Read(CELL), OpResult::Token(Token(1)));
    unread.assert_violation(&strict(), "lost, or a read was stale");
}

#[test]
fn overwrite_applied_twice_is_detected() {
    let mut history = HistoryBuilder::default();
    history
        .ok(1, (0, 1), Op::Write(CELL, Token(1)), OpResult::Done)
        .ok(0, (2, 20), Op::Write(CELL, Token(2)), OpResult::Done)
        .ok(1, (3, 4), Op::Read(CELL), OpResult::Token(Token(2)))
        .ok(1, (5, 6), Op::Write(CELL, Token(3)), OpResult::Done)
        .ok(1, (7, 8), Op::Read(CELL), OpResult::Token(Token(3)));
    history.assert_valid(&strict());
    history.ok(1, (21, 22), Op::Read(CELL), OpResult::Token(Token(2)));
    history.assert_violation(&strict(), "lost, or a read was stale");
}

#[test]
fn lost_duplicate_unknown_or_reordered_record_is_detected() {
    let (one, two, three) = (Token(1), Token(2), Token(3));
    let mut history = HistoryBuilder::default();
    history
        .ok(0, (1, 2), Op::Append(one), OpResult::Done)
        .failed(0, (3, 4), Op::Append(two), "killed")
        .ok(1, (5, 6), Op::Append(three), OpResult::Done);
    let ends = |records: Vec<Token>| {
        let mut history = HistoryBuilder(history.0.clone());
        history.ok(1, (20, 21), Op::ReadJournal, OpResult::Records(records));
        history
    };
    ends(vec![one, two, three]).assert_valid(&killed(0));
    ends(vec![one, three]).assert_valid(&killed(0));
    ends(vec![one, three, two]).assert_valid(&killed(0));
    ends(vec![one]).assert_violation(&killed(0), "acknowledged and is lost");
    ends(vec![one, two, two, three]).assert_violation(&killed(0), "twice");
    ends(vec![one, Token(9), three]).assert_violation(&killed(0), "never appended");
    ends(vec![three, one]).assert_violation(&killed(0), "lies behind");
    let mut differ = ends(vec![one, three]);
    differ.ok(
        0,
        (22, 23),
        Op::ReadJournal,
        OpResult::Records(vec![one, two, three]),
    );
    differ.assert_violation(&killed(0), "two readers");
}

#[test]
fn short_or_wrong_journal_read_is_detected() {
    let (one, two) = (Token(1), Token(2));
    let prefix = |records: &[Token]| OpResult::Prefix {
        records: records.len(),
        sum: checksum_of(records),
    };
    let reads = |answer: OpResult| {
        let mut history = HistoryBuilder::default();
        history
            .ok(0, (1, 2), Op::Append(one), OpResult::Done)
            .ok(0, (3, 8), Op::Append(two), OpResult::Done)
            .ok(1, (5, 6), Op::ReadJournal, answer)
            .ok(
                1,
                (20, 21),
                Op::ReadJournal,
                OpResult::Records(vec![one, two]),
            );
        history
    };
    reads(prefix(&[one])).assert_valid(&strict());
    reads(prefix(&[one, two])).assert_valid(&strict());
    reads(prefix(&[])).assert_violation(&strict(), "0 records were read when 1 were acknowledged");
    reads(prefix(&[two])).assert_violation(&strict(), "not its beginning");
    reads(OpResult::Torn("zeros".to_owned()))
        .assert_violation(&strict(), "a torn record in the journal");
}

#[test]
fn overlapping_lock_holders_and_lost_locked_writes_are_detected() {
    let held = |since, until, read| {
        OpResult::Section(LockHold {
            since: secs(since),
            until: secs(until),
            read: Token(read),
        })
    };
    let section = |wrote| Op::CriticalSection(Lock::Flock, Token(wrote));
    let two = |since, until, read| {
        let mut history = HistoryBuilder::default();
        history.ok(0, (1, 5), section(1), held(2, 4, 0)).ok(
            1,
            (1, 20),
            section(2),
            held(since, until, read),
        );
        history
    };
    two(5, 6, 1).assert_valid(&strict());
    two(3, 6, 1).assert_violation(&strict(), "held the lock from");
    two(5, 6, 0).assert_violation(&strict(), "the next holder read");
    // A paused holder received the acknowledgement late, but wrote while it still had the lock.
    let mut still = strict();
    still.pauses.push(ClientInterval {
        client: ClientId(0),
        from: secs(3),
        to: secs(5),
    });
    two(3, 6, 1).assert_valid(&still);
    two(3, 6, 0).assert_violation(&still, "the next holder read");
    still.pauses[0].from = secs(4);
    two(3, 6, 1).assert_violation(&still, "held the lock from");
    let mut torn = two(5, 6, 1);
    torn.ok(0, (21, 22), section(3), OpResult::Torn("zeros".to_owned()));
    torn.assert_violation(&strict(), "a torn number");
    // A killed client may have written before the next holder took the lock.
    let mut killed_between = two(8, 9, 7);
    killed_between.failed(0, (6, 7), section(7), "killed");
    killed_between.assert_valid(&killed(0));
}

#[test]
fn lost_duplicate_or_reordered_transaction_is_detected() {
    let row = |id| Op::Insert(Token(id));
    let with = |numbers: [u64; 2], rows: Vec<Token>, counted| {
        let mut history = HistoryBuilder::default();
        history
            .ok(0, (1, 2), row(1), OpResult::Number(numbers[0]))
            .ok(1, (3, 4), row(2), OpResult::Number(numbers[1]))
            .ok(1, (8, 9), Op::ReadRows, OpResult::Rows(rows, counted));
        history
    };
    let both = || vec![Token(1), Token(2)];
    with([1, 2], both(), 2).assert_valid(&strict());
    with([1, 2], vec![Token(1)], 1).assert_violation(&strict(), "committed and is lost");
    with([1, 1], both(), 2).assert_violation(&strict(), "were number 1");
    with([2, 1], both(), 2).assert_violation(&strict(), "of a lower number");
    with([1, 2], both(), 3).assert_violation(&strict(), "3 were counted");
    with([1, 2], vec![Token(1), Token(2), Token(3)], 3)
        .assert_violation(&strict(), "never inserted");
    let mut torn = with([1, 2], both(), 2);
    torn.ok(
        1,
        (10, 11),
        Op::ReadRows,
        OpResult::Torn("row 3 missing".to_owned()),
    );
    torn.assert_violation(&strict(), "the database is damaged");
}

#[test]
fn unexpected_errors_and_hung_operations_are_detected() {
    let mut history = HistoryBuilder::default();
    history.failed(
        0,
        (5, 6),
        Op::Append(Token(1)),
        "Input/output error (os error 5)",
    );
    history.assert_violation(&strict(), "saw an error without reason");
    history.assert_valid(&killed(0));
    history.assert_violation(&killed(1), "saw an error without reason");
    let lost = |from, to| Rules {
        error_windows: vec![ErrorWindow {
            span: ClientInterval {
                client: ClientId(0),
                from: secs(from),
                to: secs(to),
            },
            cause: ErrorCause::SessionLost,
        }],
        ..Rules::default()
    };
    history.assert_valid(&lost(1, 5));
    history.assert_violation(&lost(7, 9), "saw an error without reason");
    let mut other = HistoryBuilder::default();
    other.failed(
        0,
        (5, 6),
        Op::Append(Token(1)),
        "No space left on device (os error 28)",
    );
    other.assert_violation(&lost(1, 5), "saw an error without reason");
    const MALFORMED: &str = "sqlite3: database disk image is malformed (11)";
    let mut damaged = HistoryBuilder::default();
    damaged.failed(0, (5, 6), Op::Insert(Token(1)), MALFORMED);
    damaged.assert_violation(&lost(1, 5), "saw an error without reason");
    let mut refused = HistoryBuilder::default();
    let refusal = format!("{MALFORMED}; its descriptor answers Input/output error (os error 5)");
    refused.failed(0, (5, 6), Op::Insert(Token(1)), &refusal);
    refused.assert_valid(&lost(1, 5));
    for (report, is_of_eio) in [
        ("unable to open database file (14)", true),
        ("attempt to write a readonly database (8)", true),
        ("no such table: t (1)", false),
    ] {
        let mut history = HistoryBuilder::default();
        history.failed(0, (5, 6), Op::Insert(Token(1)), report);
        history.assert_violation(&lost(7, 9), "saw an error without reason");
        match is_of_eio {
            true => history.assert_valid(&lost(1, 5)),
            false => history.assert_violation(&lost(1, 5), "saw an error without reason"),
        }
    }
    let mut never = HistoryBuilder::default();
    never.push(0, (5, None), Op::Lookup(A), Outcome::Pending);
    never.assert_violation(&killed(0), "never answered");
}
