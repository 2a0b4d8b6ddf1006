//! Checks that each overwritten file range behaves as a linearizable register. Every value is
//! written once, so the test of Gibbons and Korach applies: no two values *must* have been current
//! at overlapping times, and no value's only possible interval lies inside that of another.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Violation;
use crate::faults::history::{Cell, Entry, Op, OpResult, Outcome, Time, Token};

const CONTEXT_WINDOW: Duration = Duration::from_millis(500);
/// Time after which a killed client's write can no longer take effect, because its session has
/// ended.
const LATE_WRITE: Duration = Duration::from_secs(30);

/// The interval in which a value must have been current: from the earliest return to the latest
/// call of the operations on it. If the return is later than the call, any single point between the
/// two suffices.
#[derive(Clone, Copy, Debug)]
struct Zone {
    value: Token,
    first_return: Time,
    last_call: Time,
}

impl Zone {
    fn is_forward(self) -> bool {
        self.first_return < self.last_call
    }
}

pub(super) fn check_cells(entries: &[Entry]) -> Vec<Violation> {
    let mut cells: BTreeMap<Cell, Vec<&Entry>> = BTreeMap::new();
    for entry in entries {
        if let Op::Write(cell, _) | Op::Read(cell) = entry.op {
            cells.entry(cell).or_default().push(entry);
        }
    }
    let judged = cells.into_iter().flat_map(|(cell, of_cell)| {
        let found = check_cell(cell, &of_cell);
        found.into_iter().map(move |(what, from, to)| {
            let related =
                |entry: &Entry| matches!(entry.op, Op::Write(c, _) | Op::Read(c) if c == cell);
            Violation::new(
                what,
                entries,
                (from.before(CONTEXT_WINDOW), to.after(CONTEXT_WINDOW)),
                related,
            )
        })
    });
    judged.collect()
}

fn check_cell(cell: Cell, entries: &[&Entry]) -> Vec<(String, Time, Time)> {
    let mut found = Vec::new();
    let mut zones: BTreeMap<Token, Zone> = BTreeMap::new();
    for entry in entries {
        if let Op::Write(_, value) = entry.op {
            let zone = Zone {
                value,
                first_return: entry.effect_until(),
                last_call: entry.start,
            };
            zones.insert(value, zone);
        }
    }
    for read in entries {
        let end = read.end.unwrap_or(Time::NEVER);
        let problem = match read.result() {
            Some(OpResult::Token(value)) if matches!(read.op, Op::Read(_)) => {
                match zones.get_mut(value) {
                    Some(zone) if wrote_before(entries, *value, end) => {
                        zone.first_return = zone.first_return.min(end);
                        zone.last_call = zone.last_call.max(read.start);
                        continue;
                    }
                    _ => format!("{cell:?}: {value:?} was read but never written"),
                }
            }
            Some(OpResult::Torn(what)) if !is_being_written(entries, read) => {
                format!("{cell:?}: a torn record was read ({what})")
            }
            _ => continue,
        };
        found.push((problem, read.start, end));
    }
    let written = |zone: &Zone| zone.first_return < Time::NEVER;
    let mut zones: Vec<Zone> = zones.into_values().filter(written).collect();
    zones.sort_by_key(|zone| zone.first_return.min(zone.last_call));
    found.extend(overlaps(cell, &zones));
    found
}

fn overlaps(cell: Cell, zones: &[Zone]) -> Option<(String, Time, Time)> {
    let forced = zones.iter().filter(|zone| zone.is_forward());
    let mut last: Option<Zone> = None;
    let mut forced_zones: Vec<Zone> = Vec::new();
    for zone in forced {
        if let Some(last) = last.filter(|last| zone.first_return < last.last_call) {
            let what = format!(
                "{cell:?}: {:?}, first seen at {}, was seen again at {}, although {:?} was \
                 current from {} to {}: an acknowledged write was lost, or a read was stale",
                last.value,
                last.first_return,
                last.last_call,
                zone.value,
                zone.first_return,
                zone.last_call
            );
            return Some((what, last.first_return, last.last_call));
        }
        last = Some(*zone);
        forced_zones.push(*zone);
    }
    for zone in zones.iter().filter(|zone| !zone.is_forward()) {
        let at = forced_zones.partition_point(|other| other.first_return < zone.last_call);
        let around = at.checked_sub(1).map(|at| forced_zones[at]);
        if let Some(around) = around.filter(|around| zone.first_return < around.last_call) {
            let what = format!(
                "{cell:?}: {:?} was written between {} and {}, but {:?} was current from {} to \
                 {}: an acknowledged write was lost, or a read was stale",
                zone.value,
                zone.last_call,
                zone.first_return,
                around.value,
                around.first_return,
                around.last_call
            );
            return Some((what, around.first_return, around.last_call));
        }
    }
    None
}

fn wrote_before(entries: &[&Entry], value: Token, end: Time) -> bool {
    entries
        .iter()
        .any(|entry| entry.start <= end && matches!(entry.op, Op::Write(_, v) if v == value))
}

fn is_being_written(entries: &[&Entry], read: &Entry) -> bool {
    entries.iter().any(|write| {
        let until = match write.outcome {
            Outcome::Completed(_) => write.effect_until(),
            Outcome::Pending => Time::NEVER,
            Outcome::Failed(_) => write.end.unwrap_or(Time::NEVER).after(LATE_WRITE),
        };
        matches!(write.op, Op::Write(..))
            && write.start <= read.end.unwrap_or(Time::NEVER)
            && read.start <= until
    })
}
