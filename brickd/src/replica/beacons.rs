//! What copies say of themselves on the links between peers.
//!
//! Nobody waits for a disk here while the core is locked: a guard lives to the end of its statement, so
//! what is asked of the core is asked in one of its own.

use std::sync::Arc;

use mortar_common::BrickId;
use mortar_proto::data::{
    Beacon, BeaconAnswer, CopyState, CopySynced, EpochRef, StateQuery, link_message,
};

use super::core::{AloneWork, Role};
use super::{Replica, lock, now_ms};

impl Replica {
    /// A link message that names this copy.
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
                    return; // An answer that was overtaken tells of the past.
                }
                self.event(|core, now| core.copy_state(state, now));
            }
            link_message::What::Goodbye(_) => {} // The host turns it into `gone`.
        }
    }

    /// What the primary's beacon tells of confirmed syncs: changes bring it too, but a quiet volume
    /// has none.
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
