//! Reduces buffered writes to plain ones, which the check of the cells then verifies.
//!
//! | its batch | a buffered write takes effect |
//! |---|---|
//! | was flushed | before write(2) returns, because other mounts wait for the buffer |
//! | was flushed, but the client stalled | before the fsync or close returns |
//! | was not flushed | at most once, at any time |

use std::collections::HashMap;

use super::{ErrorCause, Rules};
use crate::faults::history::{Batch, Entry, Op, Outcome, Time};

/// Returns the operations on cells, with each buffered write replaced by a plain one.
pub(super) fn as_plain_writes(entries: &[Entry], rules: &Rules) -> Vec<Entry> {
    let flushed: HashMap<Batch, Time> = entries
        .iter()
        .filter_map(|entry| match entry.op {
            Op::Flush(batch) => entry.result().and(entry.end).map(|end| (batch, end)),
            _ => None,
        })
        .collect();
    let as_plain = |entry: &Entry| match entry.op {
        Op::Write(..) | Op::Read(_) => Some(entry.clone()),
        Op::BufferedWrite(batch, cell, value) => {
            let mut write = Entry {
                op: Op::Write(cell, value),
                ..entry.clone()
            };
            match flushed.get(&batch) {
                Some(&end) => {
                    let mut causes = rules.causes(entry.client, entry.start, end);
                    if causes.any(|it| it == ErrorCause::Stalled) {
                        write.end = Some(end);
                    }
                }
                None => write.outcome = Outcome::Failed("its batch was not flushed".to_owned()),
            }
            Some(write)
        }
        _ => None,
    };
    entries.iter().filter_map(as_plain).collect()
}
