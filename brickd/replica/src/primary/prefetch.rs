//! Predicts from the requests of one connection which small file to prefetch.
//!
//! A client that reads a tree of small files looks up, opens and reads each one. The disk can fetch
//! the file during the round trip between the lookup reply and the open. Clients that only stat
//! files (`find`) open nothing, so nothing is prefetched for them.

use mortar_common::Gfid;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op};

/// Largest file to prefetch. Larger files rely on normal readahead.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// Confidence gained when an open follows a lookup. Each lookup costs 1.
const OPENED_WEIGHT: u32 = 2;
/// Maximum confidence: prefetching stops this many lookups after a client stops reading.
const CONFIDENCE_MAX: u32 = 8;

/// The prefetch predictor of one connection.
#[derive(Debug, Default)]
pub struct PrefetchPredictor {
    looked_up: Option<Gfid>,
    confidence: u32,
}

impl PrefetchPredictor {
    /// Updates the prefetch predictor with a completed request. If the request looked up a small
    /// file and the client has recently opened files after looking them up, returns that file and
    /// its size in bytes, to be prefetched.
    pub fn observe(&mut self, ops: &[Op], results: &[data::Result]) -> Option<(Gfid, u64)> {
        match ops.first()?.op.as_ref()? {
            OpKind::Lookup(_) => {
                let object = results.first()?.objects.first()?;
                let small = (1..=SMALL_BYTES_MAX).contains(&object.size);
                self.looked_up = object.gfid.filter(|_| small && object.is_file());
                let gfid = self.looked_up?;
                let confident = self.confidence > 0;
                self.confidence = self.confidence.saturating_sub(1);
                confident.then_some((gfid, object.size))
            }
            OpKind::Open(open) => {
                if open.gfid.is_some() && open.gfid == self.looked_up.take() && ops.len() > 1 {
                    self.confidence = (self.confidence + OPENED_WEIGHT).min(CONFIDENCE_MAX);
                }
                None
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::{Lookup, Object, Open, Read};

    fn gfid(lo: u64) -> Gfid {
        Gfid { hi: 1, lo }
    }

    fn look_up(predictor: &mut PrefetchPredictor, lo: u64, size: u64) -> Option<(Gfid, u64)> {
        let op = Op {
            op: Some(OpKind::Lookup(Lookup::default())),
        };
        let object = Object {
            gfid: Some(gfid(lo)),
            mode: libc::S_IFREG | 0o644,
            size,
            ..Default::default()
        };
        let result = data::Result {
            objects: vec![object],
            ..Default::default()
        };
        predictor.observe(&[op], &[result])
    }

    fn open_and_read(predictor: &mut PrefetchPredictor, lo: u64) {
        let open = Open {
            gfid: Some(gfid(lo)),
            ..Default::default()
        };
        let ops = [OpKind::Open(open), OpKind::Read(Read::default())].map(|op| Op { op: Some(op) });
        assert_eq!(predictor.observe(&ops, &[]), None);
    }

    #[test]
    fn lookup_then_open_prefetches_the_next_file() {
        let mut predictor = PrefetchPredictor::default();
        assert_eq!(look_up(&mut predictor, 1, 100), None);
        open_and_read(&mut predictor, 1);
        assert_eq!(look_up(&mut predictor, 2, 100), Some((gfid(2), 100)));
        open_and_read(&mut predictor, 2);
        assert_eq!(look_up(&mut predictor, 3, SMALL_BYTES_MAX + 1), None);
        assert_eq!(look_up(&mut predictor, 3, 0), None);
    }

    #[test]
    fn lookups_without_opens_stop_prefetching() {
        let mut predictor = PrefetchPredictor::default();
        for lo in 0..100 {
            look_up(&mut predictor, lo, 100);
            open_and_read(&mut predictor, lo);
        }
        let fetched = (100..200)
            .filter(|lo| look_up(&mut predictor, *lo, 100).is_some())
            .count();
        assert!(fetched <= CONFIDENCE_MAX as usize, "{fetched}");
        // Opening a different file does not raise the confidence.
        open_and_read(&mut predictor, 7);
        assert_eq!(look_up(&mut predictor, 8, 100), None);
    }
}
