//! A comparison of the replicas is a read, so it counts only under the primary's read lease.
//!
//! A primary that resumes from a freeze does not know at once that it was replaced. Its former backup
//! has accepted changes meanwhile, and a comparison would take them for corruption.

use std::time::Duration;

use mortar_sys::now_ms;

use super::{DRAIN_TIMEOUT_MS, ScrubError, Scrubber};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Scrubber<'_> {
    /// Checks that this primary still holds its read lease, which proves that no other primary has
    /// changed the replicas. If the lease has expired, waits for its renewal, and fails if that
    /// does not happen in this epoch.
    pub(super) fn confirm_read_lease(&self) -> Result<(), ScrubError> {
        let deadline_ms = now_ms() + DRAIN_TIMEOUT_MS;
        loop {
            let has_lease = self.replica.lock_core().may_read(now_ms()).is_ok();
            self.check_running()?;
            if has_lease {
                return Ok(());
            }
            if now_ms() >= deadline_ms {
                return Err(ScrubError::Changed);
            }
            self.replica.wait_for_core_change(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use mortar_common::Incarnation;
    use mortar_proto::data::EpochRef;

    use super::super::test_fixture::{OTHER, TestReplica, file};
    use super::*;
    use brickd_store::brick::Reserve;

    #[test_macros::needs_root]
    #[test]
    fn replaced_primary_does_not_compare_itself_with_its_successor() {
        let successor = TestReplica::new(OTHER, Reserve::default());
        let node = TestReplica::with_others(&[&successor]);
        let gfid = file();
        node.create_file(gfid, 3, &[(0, b"old")]);
        successor.create_file(gfid, 3, &[(0, b"new")]);
        let scrubber = node.scrubber();
        scrubber.data_sums(gfid, &(0..3)).unwrap();

        // This ends the lease. The replica keeps its role until the next tick.
        let newer = EpochRef {
            number: node.replica.role().1.number + 1,
            id: 7,
        };
        let mut core = node.replica.lock_core();
        let stream = core.accept_stream(OTHER, Incarnation(1), newer, false, now_ms());
        drop(core);
        assert!(stream.is_err());
        let sums = scrubber.data_sums(gfid, &(0..3));
        assert!(matches!(sums, Err(ScrubError::Changed)), "{sums:?}");
    }
}
