//! Heartbeats and state queries that replicas exchange over the links between peers.
//!
//! No disk I/O may happen here while the core is locked. A temporary guard lives until the end of
//! its statement, so each read of the core is a separate statement.

use mortar_common::BrickId;
use mortar_proto::data::{
    Beacon, BeaconAnswer, CopyState, CopySynced, EpochRef, StateQuery, link_message,
};
use mortar_sys::now_ms;

use super::Replica;
use super::core::{Role, StandaloneChanges};

/// How long a replica waits for the state of the primary that is about to heal it.
const STATE_TIMEOUT_MS: u64 = 1_000;

impl Replica {
    /// Handles a control message from another replica: a heartbeat, a state query, or a reply to
    /// either. Replies to a state query at once, and passes the others to the replication state
    /// machine. Ignores out-of-order state replies, and shutdown notices, which the host handles.
    pub fn handle_link_message(&self, message: link_message::What) {
        match message {
            link_message::What::Beacon(heartbeat) => {
                let from = BrickId(heartbeat.from_brick);
                let epoch = heartbeat.epoch.unwrap_or_default();
                self.record_heartbeat_syncs(from, epoch, &heartbeat.synced);
                self.event(|core, now| {
                    core.note_primary_lease(heartbeat.lease_ms.into());
                    core.on_heartbeat(from, epoch, heartbeat.sent, now)
                });
            }
            link_message::What::BeaconAnswer(reply) => {
                let from = BrickId(reply.from_brick);
                let epoch = reply.epoch.unwrap_or_default();
                self.space_tracker.record_report(&reply);
                self.event(|core, now| core.on_heartbeat_reply(from, epoch, reply.sent, now));
            }
            link_message::What::Query(query) => {
                let from = BrickId(query.from_brick);
                let mut state = self.build_state_reply(query.id);
                state.made = self
                    .heal_tracker
                    .applied_change_ids(from, &query.unanswered);
                self.ports.send(from, link_message::What::State(state));
                self.event(|core, now| core.on_query(from, now));
            }
            link_message::What::State(state) => {
                let newest = {
                    let mut answered = self.last_query_replies.lock();
                    let last = answered.entry(BrickId(state.brick)).or_default();
                    let newest = state.id >= *last;
                    *last = state.id.max(*last);
                    newest
                };
                if !newest {
                    return; // Ignore a stale reply that arrived out of order.
                }
                self.event(|core, now| core.on_partner_state(state, now));
            }
            link_message::What::Goodbye(_) => {} // The host reports it through `gone`.
        }
    }

    /// Records `synced`, the change number up to which each replica has synced its disk, from a
    /// heartbeat. Ignored unless this replica is a backup and `from` is its primary in the same
    /// `epoch`. Replicated changes carry these numbers too, but an idle volume has none.
    fn record_heartbeat_syncs(&self, from: BrickId, epoch: EpochRef, synced: &[CopySynced]) {
        let (role, mine) = self.role();
        let same_epoch = EpochRef {
            number: mine.number,
            id: mine.id,
        } == epoch;
        if role != Role::Backup || !same_epoch || mine.primary != from.0 {
            return;
        }
        self.heal_tracker.import_sync_points(synced);
        if let Some(own) = synced.iter().find(|synced| synced.brick == from.0) {
            self.heal_tracker.confirm_recorded_sync(from, own.number);
        }
    }

    pub(super) fn build_heartbeat(&self, to: BrickId, sent: u64) -> link_message::What {
        let epoch = self.lock_core().epoch_ref();
        link_message::What::Beacon(Beacon {
            volume: self.volume_bytes(),
            set: self.setting.set,
            epoch: Some(epoch),
            sent,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            synced: self.heal_tracker.sync_points(),
            lease_ms: self.setting.timing.lease_ms as u32,
        })
    }

    pub(super) fn build_heartbeat_reply(&self, to: BrickId, sent: u64) -> link_message::What {
        let epoch = self.lock_core().epoch_ref();
        let disk = self.space().refresh_local_disk();
        link_message::What::BeaconAnswer(BeaconAnswer {
            volume: self.volume_bytes(),
            set: self.setting.set,
            epoch: Some(epoch),
            sent,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            disk: Some(disk),
            for_heal: self.space().free_for_heal(),
            copies_on_write: self.space().copies_on_write(),
            failed_reservations: self.space_tracker.failed_reservations(),
            ..BeaconAnswer::default()
        })
    }

    /// Fetches from `primary`, which serves in `epoch`, the list of epochs whose changes the
    /// replica set may have lost, so that fsync still reports the loss after a failover. A short
    /// heal would end before the next periodic query. Returns `false` on a timeout.
    pub(crate) fn fetch_lost_epochs(&self, primary: BrickId, epoch: EpochRef) -> bool {
        let deadline_ms = now_ms() + STATE_TIMEOUT_MS;
        self.ports.send(primary, self.build_state_query(primary));
        while !self.lock_core().inherit_lost_epochs(primary, epoch) {
            if now_ms() >= deadline_ms {
                return false;
            }
            self.wait_for_core_change(std::time::Duration::from_millis(5));
        }
        true
    }

    pub(super) fn build_state_query(&self, to: BrickId) -> link_message::What {
        link_message::What::Query(StateQuery {
            id: now_ms(),
            volume: self.volume_bytes(),
            set: self.setting.set,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            unanswered: self.heal_tracker.unacked_change_ids(to),
        })
    }

    pub(super) fn build_state_reply(&self, id: u64) -> CopyState {
        let mut state = CopyState {
            id,
            volume: self.volume_bytes(),
            set: self.setting.set,
            brick: self.setting.me.0,
            incarnation: self.setting.incarnation.0,
            synced: self.recorded_sync(),
            recorded: self.heal_tracker.recorded_syncs(),
            ..CopyState::default()
        };
        let core = self.lock_core();
        state.epoch = Some(core.epoch_ref());
        state.ancestry = core.ancestry().to_vec();
        state.lost_epochs = core.lost_epochs().to_vec();
        state.merged_epochs = core.merged_epochs().to_vec();
        state.alone = core.standalone();
        state.serving = matches!(core.role(), Role::Primary | Role::Backup | Role::Recovering);
        state.last_number = core.last_number();
        state.takeover_rank = core.takeover_rank(self.store.applied());
        state.rolled_back = core.is_rolled_back();
        state.healed_in = core.healed_in();
        state.copied = core.was_copied();
        state.page_cache = self.heal_tracker.page_cache_id().id();
        state.applying = !matches!(core.role(), Role::Primary | Role::SplitBrain);
        state.changed_nothing = core.standalone_changes() == StandaloneChanges::None;
        state
    }
}
