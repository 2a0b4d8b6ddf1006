//! Heartbeats and state queries that replicas exchange over the links between peers.
//!
//! No disk I/O may happen here while the core is locked. A temporary guard lives until the end of
//! its statement, so each read of the core is a separate statement.

use std::sync::Arc;

use mortar_common::BrickId;
use mortar_proto::data::{
    Beacon, BeaconAnswer, CopyState, CopySynced, EpochRef, StateQuery, link_message,
};

use super::core::{AloneWork, Role};
use super::{Replica, lock, now_ms};

impl Replica {
    /// Handles a link message addressed to this replica: a heartbeat, a state query, or a reply to
    /// either.
    pub fn message(self: &Arc<Self>, message: link_message::What) {
        match message {
            link_message::What::Beacon(beacon) => {
                let (from, epoch) = (BrickId(beacon.from_brick), beacon.epoch.unwrap_or_default());
                self.hear_of_syncs(from, epoch, &beacon.synced);
                self.event(|core, now| {
                    core.leased_for(beacon.lease_ms.into());
                    core.beacon(from, epoch, beacon.sent, now)
                });
            }
            link_message::What::BeaconAnswer(answer) => {
                let (from, epoch) = (BrickId(answer.from_brick), answer.epoch.unwrap_or_default());
                self.disks.learned(&answer);
                self.event(|core, now| core.beacon_answer(from, epoch, answer.sent, now));
            }
            link_message::What::Query(query) => {
                let from = BrickId(query.from_brick);
                let mut state = self.copy_state(query.id);
                state.made = self.absent.made(from, &query.unanswered);
                self.ports.send(from, link_message::What::State(state));
            }
            link_message::What::State(state) => {
                let newest = {
                    let mut answered = lock(&self.answered_queries);
                    let last = answered.entry(BrickId(state.brick)).or_default();
                    let newest = state.id >= *last;
                    *last = state.id.max(*last);
                    newest
                };
                if !newest {
                    return; // Ignore a stale reply that arrived out of order.
                }
                self.event(|core, now| core.copy_state(state, now));
            }
            link_message::What::Goodbye(_) => {} // The host reports it through `gone`.
        }
    }

    /// Records the sync points carried by a heartbeat, if this replica is a backup and `from` is
    /// its primary in the same `epoch`. Changes carry sync points too, but an idle volume has no
    /// changes.
    fn hear_of_syncs(&self, from: BrickId, epoch: EpochRef, synced: &[CopySynced]) {
        let (role, mine) = self.role();
        let of_mine = EpochRef {
            number: mine.number,
            id: mine.id,
        } == epoch;
        if role != Role::Backup || !of_mine || mine.primary != from.0 {
            return;
        }
        self.absent.heard(synced);
        if let Some(own) = synced.iter().find(|synced| synced.brick == from.0) {
            self.absent.recorded(from, own.number);
        }
    }

    pub(super) fn beacon(&self, to: BrickId, sent: u64) -> link_message::What {
        let epoch = self.lock_core().epoch_ref();
        link_message::What::Beacon(Beacon {
            volume: self.volume_bytes(),
            set: self.setting.set,
            epoch: Some(epoch),
            sent,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            synced: self.absent.news_of_syncs(),
            lease_ms: self.setting.timing.lease_ms as u32,
        })
    }

    pub(super) fn beacon_answer(&self, to: BrickId, sent: u64) -> link_message::What {
        let epoch = self.lock_core().epoch_ref();
        let disk = self.disk_now();
        link_message::What::BeaconAnswer(BeaconAnswer {
            volume: self.volume_bytes(),
            set: self.setting.set,
            epoch: Some(epoch),
            sent,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            free_bytes: disk.blocks_available.saturating_mul(disk.block_size),
            disk: Some(disk),
            for_heal: self.room_for_heal(),
        })
    }

    pub(super) fn query(&self, to: BrickId) -> link_message::What {
        link_message::What::Query(StateQuery {
            id: now_ms(),
            volume: self.volume_bytes(),
            set: self.setting.set,
            from_brick: self.setting.me.0,
            to_brick: to.0,
            unanswered: self.absent.unanswered(to),
        })
    }

    pub(super) fn copy_state(&self, id: u64) -> CopyState {
        let mut state = CopyState {
            id,
            volume: self.volume_bytes(),
            set: self.setting.set,
            brick: self.setting.me.0,
            incarnation: self.setting.incarnation.0,
            synced: self.recorded_sync(),
            recorded: self.absent.recorded_syncs(),
            ..CopyState::default()
        };
        let core = self.lock_core();
        state.epoch = Some(core.epoch_ref());
        state.history = core.history().to_vec();
        state.alone = core.alone();
        state.serving = matches!(core.role(), Role::Primary | Role::Backup | Role::Recovering);
        state.last_number = core.last_number();
        state.applied_at_start = core.candidacy();
        state.copied = core.was_copied();
        state.page_cache = self.absent.writer().id();
        state.applying = !matches!(core.role(), Role::Primary | Role::Split);
        state.changed_nothing = core.alone_work() == AloneWork::None;
        state
    }
}
