//! One incarnation of a session: an id and its request slots. Fencing ends it, and the next
//! incarnation has a new id.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::records::{Kept, Store};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, SessionId};
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::op::Op;
use mortar_proto::data::{EpochRef, Reply, Request, SlotSeq};
use mortar_proto::mount;
use mortar_sys::{Mutex, MutexGuard, Signal};

/// Delay before reusing a slot whose request was abandoned without a reply. That request may still
/// arrive.
const REUSE_DELAY: Duration = Duration::from_secs(60);
/// Interval at which a caller waiting for a slot is checked for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A successor skips at most this many sequence numbers. So they need not be stored for each request.
const SEQ_STEP: u64 = 1 << 20;

/// The sequence number of an incarnation within its session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct IncarnationNumber(pub(super) u64);

impl IncarnationNumber {
    /// Returns the next incarnation number, for when the session is reopened under a new id.
    pub fn next(self) -> IncarnationNumber {
        IncarnationNumber(self.0 + 1)
    }
}

/// One incarnation of a session: its wire id and its request slots.
#[derive(Debug)]
pub struct SessionIncarnation {
    id: SessionId,
    number: IncarnationNumber,
    slots: Mutex<Slots>,
    /// Set for good before the session first times out, takes a file lock or abandons a request.
    /// Until then, requests have nothing of that to report, and need not lock `slots` for it.
    has_to_report: AtomicBool,
    freed: Signal,
}

#[derive(Debug, Default)]
struct Slots {
    kept: Kept<mount::Session>,
    /// The last sequence number used in each slot.
    seqs: Vec<u64>,
    /// Free slots, reused as a stack so that few slots are in use.
    free: Vec<u32>,
    /// Slots whose request was abandoned without a reply, oldest first.
    abandoned: VecDeque<(Instant, u32)>,
    /// Abandoned requests that the primary has not been notified of; at most one per slot.
    to_cancel: Vec<SlotSeq>,
}

/// Reserves a slot for one request until the request gets a reply or is abandoned.
#[derive(Debug)]
pub struct SlotGuard {
    incarnation: Arc<SessionIncarnation>,
    slot: u32,
    seq: u64,
    answered: bool,
    /// How many slots were in use when this one was taken, including itself.
    pub in_use: u32,
}

impl SessionIncarnation {
    /// Creates a session incarnation (the session's state from one open until it is lost or
    /// closed), with a random session id and no request slots in use.
    pub fn new(number: IncarnationNumber) -> Self {
        SessionIncarnation {
            id: SessionId::random(),
            number,
            slots: Mutex::default(),
            has_to_report: AtomicBool::new(false),
            freed: Signal::default(),
        }
    }

    /// Returns the session id used on the wire.
    pub fn id(&self) -> u64 {
        self.id.0
    }

    /// Returns this incarnation's number, which increases each time the session is reopened.
    pub fn number(&self) -> IncarnationNumber {
        self.number
    }

    /// Returns the replica set's epoch in which this session last took or released a file lock, if
    /// any.
    pub fn locked_in(&self) -> Option<EpochRef> {
        self.slots_to_report()?.kept.locked_in
    }

    /// Returns how often the primary had timed out this session when it was last resumed. Each
    /// request carries that count in `Request.silences`.
    pub fn silences(&self) -> u64 {
        self.slots_to_report()
            .map_or(0, |slots| slots.kept.silences)
    }

    /// Stores the primary's count of this session's timeouts after the session was resumed. The
    /// primary accepts requests again once they carry that count.
    pub fn set_silences(&self, silences: u64) {
        self.begin_report().kept.update(|it| it.silences = silences);
    }

    /// Replaces `old` with this incarnation in the record of the session with `set`, from which a
    /// restarted client process continues. The first incarnation creates that record in `store`.
    pub fn succeed(&self, old: &SessionIncarnation, set: SetIndex, store: Store) {
        let record = match old.number == IncarnationNumber::default() {
            true => store.empty(),
            false => old.slots.lock().kept.take_record(),
        };
        let kept = &mut self.slots.lock().kept;
        kept.update(|it| (it.set, it.id, it.number) = (set.0, self.id.0, self.number.0));
        kept.put_record(record);
    }

    /// Restores a session incarnation from `kept`, the record of a dead client process. The
    /// requests of that process count as abandoned, and are to be cancelled.
    pub fn inherit(kept: Kept<mount::Session>) -> Self {
        let (used, seq) = (0..kept.slots, kept.seq_limit);
        SessionIncarnation {
            id: SessionId(kept.id),
            number: IncarnationNumber(kept.number),
            freed: Signal::default(),
            has_to_report: AtomicBool::new(true),
            slots: Mutex::new(Slots {
                seqs: vec![seq; used.len()],
                free: used.clone().rev().collect(),
                to_cancel: used.map(|slot| SlotSeq { slot, seq }).collect(),
                abandoned: VecDeque::new(),
                kept,
            }),
        }
    }

    /// Reserves the slot of `request`, which a dead client process has sent, for a retransmission,
    /// and exempts the request from cancellation. Returns `None` if the slot is not free or the
    /// request belongs to another session.
    pub fn reserve(self: &Arc<Self>, request: &Request) -> Option<SlotGuard> {
        let (mut slots, slot) = (self.slots.lock(), request.slot);
        let at = slots
            .free
            .iter()
            .position(|it| *it == slot)
            .filter(|_| request.session == self.id.0)?;
        slots.free.remove(at);
        slots.to_cancel.retain(|it| it.slot != slot);
        Some(SlotGuard {
            incarnation: self.clone(),
            slot,
            seq: request.seq,
            answered: false,
            in_use: slots.in_use(),
        })
    }

    /// Notes the epoch of a primary's successful `reply`, if `request` has changed a lock.
    pub fn record_locks(&self, request: &Request, reply: &Reply) {
        let mut done = request.ops.iter().zip(&reply.results);
        if done.any(|(op, result)| {
            result.errno == 0 && matches!(op.op, Some(Op::Setlock(_) | Op::ReleaseOwner(_)))
        }) {
            self.begin_report()
                .kept
                .update(|it| it.locked_in = reply.epoch);
        }
    }

    /// Returns the requests that this client abandoned without a reply. The next modifying request
    /// asks the primary to cancel them, so that they cannot arrive late and overwrite its change.
    pub fn to_cancel(&self) -> Vec<SlotSeq> {
        let slots = self.slots_to_report();
        slots.map_or_else(Vec::new, |slots| slots.to_cancel.clone())
    }

    /// Locks the table of request slots, and flags it as having state that later requests must
    /// report to the primary, such as abandoned requests.
    fn begin_report(&self) -> MutexGuard<'_, Slots> {
        self.has_to_report.store(true, Ordering::SeqCst);
        self.slots.lock()
    }

    /// Locks the table of request slots, or returns `None` if it has nothing to report to the
    /// primary.
    fn slots_to_report(&self) -> Option<MutexGuard<'_, Slots>> {
        self.has_to_report
            .load(Ordering::SeqCst)
            .then(|| self.slots.lock())
    }

    /// Removes `requests` from the list of abandoned requests that still need cancelling, after the
    /// primary has cancelled them.
    pub fn confirm_cancelled(&self, requests: &[SlotSeq]) {
        if !requests.is_empty() {
            let mut slots = self.slots.lock();
            slots.to_cancel.retain(|it| !requests.contains(it));
        }
    }

    /// Reserves a free request slot (as in NFSv4.1 sessions) and assigns its next sequence number.
    /// Blocks until a slot is free or `may_wait` returns an error.
    pub fn take_slot(
        self: &Arc<Self>,
        may_wait: impl Fn() -> Result<(), FsError>,
    ) -> Result<SlotGuard, FsError> {
        let mut slots = self.slots.lock();
        loop {
            if let Some((slot, seq)) = slots.take() {
                return Ok(SlotGuard {
                    incarnation: self.clone(),
                    slot,
                    seq,
                    answered: false,
                    in_use: slots.in_use(),
                });
            }
            may_wait()?;
            slots = self.freed.wait_timeout(slots, POLL_INTERVAL);
        }
    }
}

impl Slots {
    /// Returns how many of the session's request slots are unavailable to new requests.
    fn in_use(&self) -> u32 {
        let reusable = self
            .abandoned
            .partition_point(|it| it.0.elapsed() >= REUSE_DELAY);
        (self.seqs.len() - self.free.len() - reusable) as u32
    }

    fn take(&mut self) -> Option<(u32, u64)> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if (self.seqs.len() as u32) < SLOTS_PER_SESSION => {
                self.seqs.push(0);
                self.seqs.len() as u32 - 1
            }
            None => match self.abandoned.front() {
                Some((since, slot)) if since.elapsed() >= REUSE_DELAY => {
                    let slot = *slot;
                    self.abandoned.pop_front();
                    slot
                }
                _ => return None,
            },
        };
        let seq = &mut self.seqs[slot as usize];
        *seq += 1;
        if slot >= self.kept.slots || *seq > self.kept.seq_limit {
            self.kept.update(|it| {
                (it.slots, it.seq_limit) =
                    (it.slots.max(slot + 1), it.seq_limit.max(*seq + SEQ_STEP))
            });
        }
        Some((slot, *seq))
    }
}

impl SlotGuard {
    /// Returns the session incarnation to which this request slot belongs.
    pub fn incarnation(&self) -> &Arc<SessionIncarnation> {
        &self.incarnation
    }

    /// Returns the index of the reserved request slot and the request's sequence number in that
    /// slot.
    pub fn number(&self) -> (u32, u64) {
        (self.slot, self.seq)
    }

    /// Marks the request as answered and frees its request slot for immediate reuse.
    pub fn answered(mut self) {
        self.answered = true;
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if self.answered {
            self.incarnation.slots.lock().free.push(self.slot);
        } else {
            let (slot, seq) = self.number();
            let mut slots = self.incarnation.begin_report();
            slots.abandoned.push_back((mortar_sys::now(), slot));
            slots.to_cancel.retain(|it| it.slot != slot);
            slots.to_cancel.push(SlotSeq { slot, seq });
        }
        self.incarnation.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_seq_increments_and_an_abandoned_slot_is_not_reused() {
        let incarnation = Arc::new(SessionIncarnation::new(IncarnationNumber::default()));
        let first = incarnation.take_slot(|| Ok(())).unwrap();
        assert_eq!(first.number(), (0, 1));
        first.answered();
        let second = incarnation.take_slot(|| Ok(())).unwrap();
        assert_eq!(second.number(), (0, 2));
        drop(second);
        assert_eq!(incarnation.take_slot(|| Ok(())).unwrap().number(), (1, 1));
    }

    #[test]
    fn caller_can_cancel_the_wait_for_a_free_slot() {
        let incarnation = Arc::new(SessionIncarnation::new(IncarnationNumber::default()));
        let held: Vec<_> = (0..SLOTS_PER_SESSION)
            .map(|_| incarnation.take_slot(|| Ok(())).unwrap())
            .collect();
        let refusal = incarnation
            .take_slot(|| Err(FsError::TimedOut))
            .unwrap_err();
        assert_eq!(refusal, FsError::TimedOut);
        drop(held);
    }

    #[test]
    fn an_abandoned_request_is_listed_until_it_is_cancelled() {
        let incarnation = Arc::new(SessionIncarnation::new(IncarnationNumber::default()));
        let take = || incarnation.take_slot(|| Ok(())).unwrap();
        take().answered();
        drop(take());
        let sent = incarnation.to_cancel();
        assert_eq!(sent, [SlotSeq { slot: 0, seq: 2 }]);
        drop(take());
        incarnation.confirm_cancelled(&sent);
        assert_eq!(incarnation.to_cancel(), [SlotSeq { slot: 1, seq: 1 }]);
    }

    #[test]
    fn a_successor_cancels_every_request_that_it_does_not_retransmit() {
        let dead = Arc::new(SessionIncarnation::new(IncarnationNumber::default()));
        let [(slot, seq), lost] = [(); 2].map(|()| dead.take_slot(|| Ok(())).unwrap().number());
        let kept = std::mem::take(&mut dead.slots.lock().kept);
        let successor = Arc::new(SessionIncarnation::inherit(kept));
        let request = Request {
            session: successor.id(),
            slot,
            seq,
            ..Request::default()
        };
        let retransmission = successor.reserve(&request).unwrap();
        assert_eq!(retransmission.number(), (slot, seq));
        let [cancelled] = successor.to_cancel()[..] else {
            panic!("{successor:?}");
        };
        assert!(cancelled.slot == lost.0 && cancelled.seq >= lost.1);
        let next = successor.take_slot(|| Ok(())).unwrap();
        assert_eq!(next.number(), (lost.0, cancelled.seq + 1));
    }
}
