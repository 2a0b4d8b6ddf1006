//! Progress reporting for `volume heal … info`, and the `volume heal … enable|disable` switch.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use brickd_store::brick::HealSource;
use mortar_common::Gfid;
use mortar_proto::control::{BrickHeal, HealEntry};
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::dirty::{CompareScope, DirtySummary};
use super::footprint::END_OF_FILE;
use super::heal_log::HealLog;

/// Maximum number of entries listed by path; the rest are only counted.
const ENTRIES_LISTED: usize = 1_000;
/// Maximum number of files whose size is looked up to compute the pending bytes.
const SIZE_LOOKUPS_MAX: usize = 10_000;
/// Fixed cost of healing one dirty record, as the number of bytes that could be sent in that time.
const RECORD_COST_BYTES: u64 = 16 * 1024;

/// The switch of `volume heal V enable|disable`, shared by all healers of a volume.
#[derive(Debug, Default)]
pub struct HealControl {
    switch: Mutex<Switch>,
    changed: Signal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Switch {
    #[default]
    Enabled,
    Disabled,
}

impl HealControl {
    /// Enables healing and wakes the paused healers.
    pub fn enable(&self) {
        *self.lock() = Switch::Enabled;
        self.changed.notify_all();
    }

    /// Pauses healing. Missed changes are still logged as dirty.
    pub fn disable(&self) {
        *self.lock() = Switch::Disabled;
    }

    /// Blocks until healing is enabled or `timeout` elapses. Returns whether healing is enabled.
    pub fn wait_enabled(&self, timeout: Duration) -> bool {
        let disabled = |switch: &mut Switch| *switch == Switch::Disabled;
        let switch = self
            .changed
            .wait_timeout_while(self.lock(), timeout, disabled);
        *switch == Switch::Enabled
    }

    fn lock(&self) -> MutexGuard<'_, Switch> {
        self.switch.lock()
    }
}

/// Progress counters of one heal run.
#[derive(Debug)]
pub struct Progress {
    started: Instant,
    bytes: AtomicU64,
    records: AtomicU64,
    compared: AtomicU64,
}

impl Default for Progress {
    fn default() -> Self {
        Progress {
            started: mortar_sys::now(),
            bytes: AtomicU64::new(0),
            records: AtomicU64::new(0),
            compared: AtomicU64::new(0),
        }
    }
}

impl Progress {
    /// Creates zeroed counters for a heal that starts now.
    pub fn new() -> Self {
        Progress::default()
    }

    /// Returns the number of file data bytes sent to the heal target so far.
    pub fn bytes_healed(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of heal log records that have been healed and dropped so far.
    pub fn records_healed(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// Returns the number of objects compared with the heal target so far.
    pub fn compared(&self) -> u64 {
        self.compared.load(Ordering::Relaxed)
    }

    pub(super) fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn add_records(&self, dirty: u64) {
        self.records.fetch_add(dirty, Ordering::Relaxed);
    }

    pub(super) fn add_compared(&self, objects: u64) {
        self.compared.fetch_add(objects, Ordering::Relaxed);
    }

    /// Estimates the seconds needed to heal `bytes` more bytes and `dirty` more heal log records at
    /// the average rate so far. Returns 0 if there is no progress to estimate from yet.
    fn seconds_left(&self, bytes: u64, dirty: u64) -> u64 {
        let work = |bytes: u64, dirty: u64| bytes.saturating_add(dirty * RECORD_COST_BYTES) as f64;
        let done = work(self.bytes_healed(), self.records_healed());
        if done == 0.0 {
            return 0;
        }
        let seconds = self.started.elapsed().as_secs_f64();
        (seconds * work(bytes, dirty) / done).ceil() as u64
    }
}

/// Builds the `heal info` report from the heal log of one offline or syncing replica, whose
/// `HOST:/path` is `partner`. Lists up to `ENTRIES_LISTED` objects and counts the rest. `progress`
/// is `Some` while the replica is being healed. The caller fills in host, path and status.
pub fn report(
    dirty: &HealLog,
    source: &dyn HealSource,
    progress: Option<&Progress>,
    partner: &str,
) -> BrickHeal {
    let (summaries, total, count, comparison) = dirty.with_records(|dirty| {
        let scope = dirty.comparison_generation().map(|_| dirty.scope());
        let summaries = dirty.summaries(ENTRIES_LISTED);
        (summaries, dirty.objects(), dirty.len(), scope)
    });
    let mut entries: Vec<HealEntry> = Vec::with_capacity(summaries.len() + 1);
    if let Some(scope) = comparison {
        let what = match scope {
            CompareScope::All => "all files",
            CompareScope::DirtySpans => "recently changed files",
        };
        let compared = progress.map_or(0, Progress::compared);
        entries.push(HealEntry {
            path: "/".to_owned(),
            why: format!(
                "healing requires comparing {what} with {partner} to find the changes that it \
                 missed ({compared} files and directories compared so far)"
            ),
            healing: progress.is_some(),
            ..Default::default()
        });
    }
    let gfids: Vec<Gfid> = summaries.iter().map(|summary| summary.gfid).collect();
    let mut paths = source.paths_of(&gfids);
    for summary in &summaries {
        let gfid = summary.gfid.to_string();
        let path = paths.remove(&summary.gfid);
        entries.push(HealEntry {
            path: path.unwrap_or_else(|| format!("<gfid:{gfid}>")),
            gfid,
            why: describe_dirty(summary, partner),
            split_brain: false,
            healing: progress.is_some(),
            damaged: false,
        });
    }
    let bytes_pending = bytes_pending(dirty, source);
    let total = (total + usize::from(comparison.is_some())) as u64;
    BrickHeal {
        entries,
        total,
        healing: if progress.is_some() { total } else { 0 },
        bytes_pending,
        bytes_healed: progress.map_or(0, Progress::bytes_healed),
        seconds_left: progress.map_or(0, |p| p.seconds_left(bytes_pending, count as u64)),
        seconds: progress.map_or(0, |p| p.started.elapsed().as_secs()),
        objects_healed: progress.map_or(0, |p| p.records_healed().max(p.compared())),
        ..Default::default()
    }
}

fn bytes_pending(dirty: &HealLog, source: &dyn HealSource) -> u64 {
    // Read the file sizes outside the heal log's lock, so that no client change waits for the disk.
    let mut open_ended = Vec::new();
    dirty.with_records(|dirty| {
        dirty.bytes_pending(|gfid| {
            if open_ended.len() < SIZE_LOOKUPS_MAX {
                open_ended.push(gfid);
            }
            0
        })
    });
    let sizes: std::collections::HashMap<_, _> = open_ended
        .into_iter()
        .filter_map(|gfid| source.object(gfid).ok().map(|object| (gfid, object.size)))
        .collect();
    dirty.with_records(|dirty| dirty.bytes_pending(|gfid| sizes.get(&gfid).copied().unwrap_or(0)))
}

fn describe_dirty(summary: &DirtySummary, partner: &str) -> String {
    let mut parts = Vec::new();
    if summary.listing {
        parts.push("an unknown number of entries in the directory".to_owned());
    } else if summary.names > 0 {
        parts.push(format!(
            "{} in the directory",
            pluralize(summary.names, "name")
        ));
    }
    if !summary.ranges.is_empty() {
        parts.push(describe_ranges(&summary.ranges));
    }
    if summary.attributes {
        parts.push("its attributes".to_owned());
    }
    let what = parts.join(" and ");
    if summary.pending {
        format!("{what} must be healed on {partner}")
    } else {
        format!("{what} healed; waiting for {partner} to sync to disk")
    }
}

fn describe_ranges(ranges: &[Range<u64>]) -> String {
    if ranges.iter().any(|range| range.end == END_OF_FILE) {
        let start = ranges.first().map_or(0, |range| range.start);
        return if start == 0 {
            "its content".to_owned()
        } else {
            format!("its content from byte {start} to the end")
        };
    }
    let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    format!("{bytes} bytes in {}", pluralize(ranges.len(), "range"))
}

fn pluralize(count: usize, what: &str) -> String {
    if count == 1 {
        format!("1 {what}")
    } else {
        format!("{count} {what}s")
    }
}
