//! Dirty time spans: a coarse, durable record of which objects changed since all replicas were last
//! known to be identical and durable. Every replica keeps them for its own brick in
//! `.mortar/touched`.
//!
//! A span is a range of the creation timestamps in gfids, at its finest the 268 seconds that share
//! one handle directory. Newly created objects thus share one span whatever their names, and a
//! comparison reads only the handle directories of dirty spans. Grouping by slot, which is a hash
//! of the name, would let one unpacked archive dirty everything.
//!
//! A span is made durable before the first change in it is applied. It is dropped when all replicas
//! are in sync, have confirmed a sync that covers its last change, and it has been idle for
//! 10 s. Two replicas can therefore differ only in objects within the spans of one or the other:
//! every difference stems from a change that one of them applied after it last dropped that span.
//!
//! A full comparison is needed only for a replica that was never in sync, has no span file, or was
//! rolled back.

use std::collections::VecDeque;
use std::sync::Arc;

use brickd_store::brick::store::{DIRTY_SPANS_MAX, handle_bucket};
use brickd_store::brick::{BrickError, Store};
use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::Gfid;
use mortar_proto::data::Change;
use mortar_sys::{HashMap, Mutex, MutexGuard};
use tracing::info;

pub use brickd_store::brick::Span;

/// Maximum number of spans of one width created within [`WINDOW_MS`]. After that, wider spans are
/// created.
const CREATED_PER_WINDOW_MAX: usize = 16;
/// The rate limit window for [`CREATED_PER_WINDOW_MAX`].
const WINDOW_MS: u64 = 10_000;
/// A span may be dropped after this long without a change. Recreating it costs an fsync, and keeping
/// it costs a comparison after a crash.
const IDLE_MS: u64 = 10_000;
/// Placeholder for the last change number of a span that an earlier incarnation recorded.
const UNKNOWN: u64 = u64::MAX;

/// Reads the brick's write-intent log, which tells a heal which objects may have been modified
/// recently. Each span in it names a group of objects by a range of the creation times in their
/// gfids. Returns `None` if the file is missing or invalid.
///
/// # Errors
/// Fails on a disk error.
pub fn read_dirty_spans(store: &dyn Store) -> Result<Option<Vec<Span>>, BrickError> {
    let codes = store.read_dirty_spans()?;
    Ok(codes.map(|codes| {
        codes
            .into_iter()
            .map(|(_, code)| Span::from_code(code))
            .collect()
    }))
}

/// The in-memory state of one dirty span.
struct SpanState {
    /// The span's slot in the brick's span file.
    slot: u32,
    last_number: u64,
    last_ms: u64,
}

/// The dirty time spans of the local brick. Thread-safe.
pub struct DirtySpans {
    store: Arc<dyn Store>,
    inner: Mutex<Option<Spans>>,
}

#[derive(Default)]
struct Spans {
    spans: HashMap<Span, SpanState>,
    /// Recent creation times of spans, per width.
    created_ms: [VecDeque<u64>; Span::WIDTHS],
}

impl DirtySpans {
    /// Creates the handle of a brick's write-intent log, which limits a heal's scan for differences
    /// to recently modified objects. The log is loaded from `store` on first use.
    pub fn new(store: Arc<dyn Store>) -> Self {
        DirtySpans {
            store,
            inner: Mutex::new(None),
        }
    }

    /// Durably flags the objects that `change` modifies in the brick's write-intent log, so that a
    /// heal compares them after a crash. Must be called before the change is applied. Like a RAID
    /// write-intent bitmap, the log flags whole groups of objects, and is written only if a group
    /// is not flagged yet.
    ///
    /// # Errors
    /// Fails on a disk error, in which case the change must not be applied.
    pub fn mark_before_apply(&self, change: &Change, now_ms: u64) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let spans = self.loaded(&mut inner)?;
        let mut new = Vec::new();
        each_gfid(change, &mut |gfid| {
            let bucket = handle_bucket(gfid);
            if !spans.touch(bucket, change.number, now_ms) && !new.contains(&bucket) {
                new.push(bucket);
            }
        });
        for bucket in new {
            if !spans.touch(bucket, change.number, now_ms) {
                spans.add(&*self.store, bucket, change.number, now_ms)?;
            }
        }
        Ok(())
    }

    /// Removes obsolete records from the brick's write-intent log. Each record flags a group of
    /// objects as modified. A record is obsolete once the group's last change is durable on all
    /// replicas and at least [`IDLE_MS`] old.
    ///
    /// - `number`: all replicas must be in sync and have flushed every change up to this number.
    /// - `in_sync_from`: the change number at which this replica came in sync. Used as the last
    ///   change of records loaded from disk, which store no change number.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn drop_synced(
        &self,
        number: u64,
        in_sync_from: u64,
        now_ms: u64,
    ) -> Result<(), BrickError> {
        let mut inner = self.lock();
        let spans = self.loaded(&mut inner)?;
        spans.resolve_unknown(in_sync_from);
        let is_droppable =
            |state: &SpanState| state.last_number <= number && now_ms >= state.last_ms + IDLE_MS;
        let mut failed = Ok(());
        spans.spans.retain(|_, state| {
            if failed.is_err() || !is_droppable(state) {
                return true;
            }
            // Not synced: a span that reappears after a power failure only costs a comparison.
            failed = self.store.write_dirty_span(state.slot, None);
            failed.is_err()
        });
        failed
    }

    /// Returns the groups of objects that may have been modified recently, according to the brick's
    /// write-intent log. Each span names a group by a range of the creation times in its gfids. A
    /// missing or invalid log is replaced by one that covers all objects.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn spans(&self) -> Result<Vec<Span>, BrickError> {
        let mut inner = self.lock();
        Ok(self.loaded(&mut inner)?.spans.keys().copied().collect())
    }

    fn loaded<'a>(&self, inner: &'a mut Option<Spans>) -> Result<&'a mut Spans, BrickError> {
        if inner.is_none() {
            let mut spans = Spans::default();
            match self.store.read_dirty_spans()? {
                Some(codes) => {
                    for (slot, code) in codes {
                        spans.insert(Span::from_code(code), slot, UNKNOWN, 0);
                    }
                }
                // The brick predates span files, or was copied or damaged.
                None => spans.replace(&*self.store, &[(Span::ALL, UNKNOWN, 0)])?,
            }
            *inner = Some(spans);
        }
        Ok(inner.get_or_insert_default())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Spans>> {
        self.inner.lock()
    }
}

impl Spans {
    /// Stores `number` and `now_ms` as the latest change in each write-intent log record that
    /// covers `bucket`, the modified object's group. This keeps the records in the log until the
    /// change is durable. Updates memory only. Returns `false` if no record covers `bucket`.
    fn touch(&mut self, bucket: u32, number: u64, now_ms: u64) -> bool {
        let mut found = false;
        for width in 0..Span::WIDTHS {
            if let Some(state) = self.spans.get_mut(&Span::of(bucket, width)) {
                if state.last_number != UNKNOWN {
                    state.last_number = state.last_number.max(number);
                }
                state.last_ms = now_ms;
                found = true;
            }
        }
        found
    }

    /// Sets `number` as the latest change of each write-intent log record that was loaded from
    /// disk. The log file stores no change numbers, and a record without a change number can never
    /// be cleared.
    fn resolve_unknown(&mut self, number: u64) {
        for state in self.spans.values_mut() {
            if state.last_number == UNKNOWN {
                state.last_number = number;
            }
        }
    }

    fn add(
        &mut self,
        store: &dyn Store,
        bucket: u32,
        number: u64,
        now_ms: u64,
    ) -> Result<(), BrickError> {
        let span = Span::of(bucket, self.next_width(now_ms));
        if self.spans.len() >= DIRTY_SPANS_MAX as usize {
            self.widen(store)?;
        }
        let slot = (0..DIRTY_SPANS_MAX)
            .find(|slot| !self.spans.values().any(|state| state.slot == *slot))
            .unwrap_or(0);
        store.write_dirty_span(slot, Some(span.code()))?;
        self.insert(span, slot, number, now_ms);
        Ok(())
    }

    fn insert(&mut self, span: Span, slot: u32, last_number: u64, last_ms: u64) {
        let state = SpanState {
            slot,
            last_number,
            last_ms,
        };
        self.spans.insert(span, state);
    }

    /// Chooses how many objects a new write-intent log record covers, and returns that size as an
    /// index into `WIDTHS`. Narrow records leave a heal less to compare, but each new record costs
    /// a disk sync, so each size is rate limited. Picks the narrowest size below its limit and
    /// counts this use; falls back to the widest.
    fn next_width(&mut self, now_ms: u64) -> usize {
        for (width, created_ms) in self.created_ms.iter_mut().enumerate() {
            while created_ms
                .front()
                .is_some_and(|at| now_ms >= at + WINDOW_MS)
            {
                created_ms.pop_front();
            }
            if created_ms.len() < CREATED_PER_WINDOW_MAX {
                created_ms.push_back(now_ms);
                return width;
            }
        }
        Span::WIDTHS - 1
    }

    /// Makes space in the brick's full write-intent log by merging its records into fewer ones that
    /// each cover more objects. Rewrites the file at most half full.
    fn widen(&mut self, store: &dyn Store) -> Result<(), BrickError> {
        let mut spans: HashMap<Span, (u64, u64)> = HashMap::default();
        let mut from: Vec<(Span, u64, u64)> = self
            .spans
            .iter()
            .map(|(span, state)| (*span, state.last_number, state.last_ms))
            .collect();
        while from.len() > DIRTY_SPANS_MAX as usize / 2 {
            spans.clear();
            for (span, number, ms) in from {
                let last = spans.entry(span.widened()).or_default();
                *last = (last.0.max(number), last.1.max(ms));
            }
            from = spans
                .iter()
                .map(|(span, (number, ms))| (*span, *number, *ms))
                .collect();
        }
        info!(
            spans = from.len(),
            "heal: the brick's write-intent log was full, so its records were merged into wider \
             ranges; nothing is lost, but a heal may compare more objects"
        );
        self.replace(store, &from)
    }

    fn replace(&mut self, store: &dyn Store, with: &[(Span, u64, u64)]) -> Result<(), BrickError> {
        let codes: Vec<u32> = with.iter().map(|(span, ..)| span.code()).collect();
        store.replace_dirty_spans(&codes)?;
        self.spans.clear();
        for (slot, (span, number, ms)) in (0..).zip(with) {
            self.insert(*span, slot, *number, *ms);
        }
        Ok(())
    }
}

/// Calls `each` for every object that `change` modifies. A modified directory entry counts as a
/// change to its parent.
fn each_gfid(change: &Change, each: &mut dyn FnMut(Gfid)) {
    let Some(step) = &change.step else { return };
    for_each_effect(step, |effect| match effect {
        Effect::Name { parent, .. } => each(*parent),
        Effect::TouchesVisibleParent(directory) => each(*directory),
        Effect::Creates(gfid)
        | Effect::Changes(gfid)
        | Effect::Renames(gfid)
        | Effect::Unlinks(gfid)
        | Effect::Removes(gfid)
        | Effect::Frees(gfid)
        | Effect::Writes(gfid, _) => each(*gfid),
        Effect::Reads(..)
        | Effect::Syncs(_)
        | Effect::Needs(_)
        | Effect::MovesDirectory
        | Effect::Opens(..)
        | Effect::OpensForRequester
        | Effect::Closes(..)
        | Effect::Locks(..)
        | Effect::Session(_) => {}
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickd_store::memory::mem_brick::MemBrick;
    use brickd_store::memory::tree::Tree;
    use mortar_common::placement::Slot;
    use mortar_proto::data::WriteStep;
    use mortar_proto::data::change::Step;

    fn gfid(bucket: u64) -> Gfid {
        Gfid::new(Slot::new(5), bucket << 28, 7)
    }

    fn write(number: u64, bucket: u64) -> Change {
        let step = WriteStep {
            gfid: Some(gfid(bucket)),
            len: 1,
            ..Default::default()
        };
        Change {
            number,
            step: Some(Step::Write(step)),
            ..Default::default()
        }
    }

    fn fresh() -> (Arc<MemBrick>, DirtySpans) {
        let store = Arc::new(MemBrick::new(Tree::new()));
        let tracker = DirtySpans::new(store.clone());
        (store, tracker)
    }

    fn holds(store: &MemBrick, bucket: u64) -> bool {
        let spans = read_dirty_spans(store).unwrap().unwrap();
        spans.iter().any(|span| span.contains(bucket as u32))
    }

    #[test]
    fn span_is_written_once_and_dropped_when_synced_everywhere_and_idle() {
        let (store, tracker) = fresh();
        for number in 1..100 {
            tracker
                .mark_before_apply(&write(number, 77), 1_000)
                .unwrap();
        }
        assert_eq!(store.span_file_writes(), 1);
        assert!(holds(&store, 77) && !holds(&store, 78) && !holds(&store, 0));
        let later_ms = 1_000 + IDLE_MS;
        tracker.drop_synced(98, 0, later_ms).unwrap();
        assert!(
            holds(&store, 77),
            "the span's last change is not synced everywhere"
        );
        tracker.drop_synced(99, 0, later_ms - 1).unwrap();
        assert!(holds(&store, 77), "the span has not been idle long enough");
        tracker.drop_synced(99, 0, later_ms).unwrap();
        assert!(!holds(&store, 77));
        tracker
            .mark_before_apply(&write(100, 77), later_ms)
            .unwrap();
        assert!(holds(&store, 77));
    }

    #[test]
    fn spans_of_an_earlier_incarnation_stay_until_a_sync_after_rejoining() {
        let (store, tracker) = fresh();
        tracker.mark_before_apply(&write(5, 3), 0).unwrap();
        let next = DirtySpans::new(store.clone());
        next.mark_before_apply(&write(6, 9), 0).unwrap();
        next.drop_synced(6, 50, IDLE_MS).unwrap();
        assert!(holds(&store, 3) && !holds(&store, 9));
        next.drop_synced(50, 50, IDLE_MS).unwrap();
        assert!(!holds(&store, 3));
    }

    #[test]
    fn everything_is_dirty_without_a_span_file() {
        let (store, tracker) = fresh();
        store.remove_span_file();
        assert_eq!(read_dirty_spans(&*store).unwrap(), None);
        tracker.mark_before_apply(&write(1, 3), 0).unwrap();
        assert_eq!(read_dirty_spans(&*store).unwrap(), Some(vec![Span::ALL]));
        assert!(holds(&store, 1 << 21));
    }

    #[test]
    fn scattered_changes_cost_a_bounded_number_of_syncs() {
        let (store, tracker) = fresh();
        let buckets = (0..20_000u64).map(|number| number * 7919 % (1 << 22));
        for (number, bucket) in (1..).zip(buckets.clone()) {
            tracker
                .mark_before_apply(&write(number, bucket), 1)
                .unwrap();
        }
        let writes = store.span_file_writes();
        assert!(writes <= 3 * CREATED_PER_WINDOW_MAX + 1, "{writes} syncs");
        assert!(buckets.clone().all(|bucket| holds(&store, bucket)));
        // Slow changes scattered over the volume: the file stays within its size limit.
        let (store, tracker) = fresh();
        for (number, bucket) in (1..).zip(buckets.clone().take(5_000)) {
            tracker
                .mark_before_apply(&write(number, bucket), number * 1_000)
                .unwrap();
        }
        assert!(read_dirty_spans(&*store).unwrap().unwrap().len() <= DIRTY_SPANS_MAX as usize);
        assert!(buckets.take(5_000).all(|bucket| holds(&store, bucket)));
    }

    #[test]
    fn widened_span_contains_the_original() {
        for bucket in [0, 1, 63, 64, 4_095, 4_096, (1 << 22) - 1] {
            let mut span = Span::of(bucket, 0);
            for _ in 0..Span::WIDTHS + 1 {
                assert!(span.contains(bucket), "{span:?} {bucket}");
                assert_eq!(Span::from_code(span.code()), span);
                span = span.widened();
            }
            assert_eq!(span, Span::ALL);
        }
        assert_eq!(Span::from_code(u32::MAX), Span::ALL);
    }
}
