//! A test harness for one replica. The test plays the driver, the registry and the other replicas.

use brickd_store::brick::store::StoredState;
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopyState, EpochRef};
use mortar_proto::registry::{Copy, Epoch};

use super::{Command, Core, ProposalOutcome, RegistryView, Role, Timing, VotingMode};

/// Returns the default incarnation of `brick` in tests.
pub fn incarnation_of(brick: u64) -> Incarnation {
    Incarnation(brick * 11)
}

pub fn epoch(number: u64, id: u64, bricks: &[u64], primary: u64) -> Epoch {
    let in_sync = bricks
        .iter()
        .map(|brick| Copy {
            brick: *brick,
            incarnation: incarnation_of(*brick).0,
        })
        .collect();
    Epoch {
        number,
        id,
        in_sync,
        primary,
    }
}

pub fn ref_of(epoch: &Epoch) -> EpochRef {
    EpochRef {
        number: epoch.number,
        id: epoch.id,
    }
}

/// The replica under test (brick 1 unless stated otherwise) and its simulated clock.
pub struct Harness {
    pub core: Core,
    pub now: u64,
    pub votes: VotingMode,
    pub bricks: u64,
    pub last_in_sync: Vec<(BrickId, u64)>,
}

impl Harness {
    /// Starts brick `me` of a set of `bricks` replicas from the state `stored`.
    pub fn start(me: u64, bricks: u64, votes: VotingMode, stored: StoredState) -> Harness {
        let now = 1_000_000;
        let timing = Timing::default();
        let (core, commands) =
            Core::start(BrickId(me), incarnation_of(me), &stored, timing, me, now);
        assert_eq!(commands, [Command::ReadRegistry]);
        Harness {
            core,
            now,
            votes,
            bricks,
            last_in_sync: Vec::new(),
        }
    }

    /// Starts brick `me` in a new incarnation, with epoch `newest` stored on its disk.
    pub fn restarted(
        me: u64,
        bricks: u64,
        votes: VotingMode,
        newest: &Epoch,
        standalone: bool,
    ) -> Harness {
        let stored = StoredState {
            epoch: Some(newest.clone()),
            alone: standalone.then(|| ref_of(newest)),
            ..StoredState::default()
        };
        Self::restarted_with(me, bricks, votes, &stored)
    }

    /// Starts brick `me` in a new incarnation, with the state `stored` on its disk.
    pub fn restarted_with(
        me: u64,
        bricks: u64,
        votes: VotingMode,
        stored: &StoredState,
    ) -> Harness {
        let now = 1_000_000;
        let timing = Timing::default();
        let (core, _) = Core::start(BrickId(me), Incarnation(me + 900), stored, timing, me, now);
        Harness {
            core,
            now,
            votes,
            bricks,
            last_in_sync: Vec::new(),
        }
    }

    /// Returns brick 1 as the primary of an epoch with all bricks, with all streams up and a fresh
    /// lease.
    pub fn primary(bricks: u64, votes: VotingMode) -> Harness {
        let all: Vec<u64> = (1..=bricks).collect();
        let mut harness = Harness::start(1, bricks, votes, StoredState::default());
        harness.learn(&epoch(1, 1, &all, 1), &[]);
        assert_eq!(harness.core.role(), &Role::Recovering);
        let now = harness.now;
        harness.core.on_recovered(0, now);
        for brick in 2..=bricks {
            harness
                .core
                .stream_up(BrickId(brick), incarnation_of(brick), 0, now);
        }
        harness.ack_heartbeats();
        harness
    }

    /// Returns brick 2 as an in-sync backup of brick 1.
    pub fn backup(bricks: u64, votes: VotingMode) -> Harness {
        let all: Vec<u64> = (1..=bricks).collect();
        let mut harness = Harness::start(2, bricks, votes, StoredState::default());
        let first = epoch(1, 1, &all, 1);
        harness.learn(&first, &[]);
        let now = harness.now;
        harness
            .core
            .accept_stream(BrickId(1), incarnation_of(1), ref_of(&first), true, now)
            .expect("stream");
        assert_eq!(harness.core.role(), &Role::Backup);
        harness
    }

    pub fn view(
        &mut self,
        epoch: &Epoch,
        ancestry: &[EpochRef],
        linearizable: bool,
    ) -> Vec<Command> {
        let view = RegistryView {
            synced: 0,
            restores: Vec::new(),
            last_in_sync: self.last_in_sync.clone(),
            epoch: epoch.clone(),
            ancestry: ancestry.to_vec(),
            bricks: (1..=self.bricks).map(BrickId).collect(),
            votes: self.votes,
            linearizable,
        };
        self.core.view(view, self.now)
    }

    /// Delivers a linearizable registry view with `epoch` and completes its store. Returns the
    /// commands emitted on entering the epoch.
    pub fn learn(&mut self, epoch: &Epoch, ancestry: &[EpochRef]) -> Vec<Command> {
        let commands = self.view(epoch, ancestry, true);
        assert!(
            stored(&commands).is_some(),
            "no epoch was stored: {commands:?}"
        );
        self.core.on_epoch_stored(ref_of(epoch), self.now)
    }

    /// Advances the clock by `ms` in 50 ms ticks, and returns the commands emitted meanwhile.
    pub fn advance(&mut self, ms: u64) -> Vec<Command> {
        let mut all = Vec::new();
        let until = self.now + ms;
        while self.now < until {
            self.now = (self.now + 50).min(until);
            all.extend(self.core.tick(self.now));
        }
        all
    }

    /// Delivers a reply to a heartbeat sent just now from every replica whose acks are required.
    pub fn ack_heartbeats(&mut self) {
        for brick in self.core.required_replicas() {
            let epoch = self.core.epoch_ref();
            self.core
                .on_heartbeat_reply(brick, epoch, self.now, self.now);
        }
    }

    /// Commits the last proposal in `commands` and completes its store. Returns the new epoch and
    /// the commands emitted on entering it.
    pub fn commit(&mut self, commands: &[Command]) -> (Epoch, Vec<Command>) {
        let (expect, next, _) = proposal(commands).expect("a proposal");
        let answer = self
            .core
            .on_proposal_outcome(expect, ProposalOutcome::Committed, self.now);
        assert_eq!(
            stored(&answer).map(ref_of),
            Some(ref_of(&next)),
            "{answer:?}"
        );
        let commands = self.core.on_epoch_stored(ref_of(&next), self.now);
        (next, commands)
    }

    /// Delivers a state report from replica `brick`, and returns the resulting commands.
    pub fn report_state(
        &mut self,
        brick: u64,
        incarnation: Incarnation,
        epoch: EpochRef,
        ancestry: &[EpochRef],
    ) -> Vec<Command> {
        let state = CopyState {
            brick,
            incarnation: incarnation.0,
            epoch: Some(epoch),
            ancestry: ancestry.to_vec(),
            ..CopyState::default()
        };
        self.core.on_partner_state(state, self.now)
    }
}

/// Returns the expected epoch, new epoch and unregistered ancestors of the last proposal in
/// `commands`, if any.
pub fn proposal(commands: &[Command]) -> Option<(EpochRef, Epoch, Vec<Epoch>)> {
    commands.iter().rev().find_map(|command| match command {
        Command::Propose {
            expect,
            next,
            unregistered_ancestors: lone,
        } => Some((*expect, next.clone(), lone.clone())),
        _ => None,
    })
}

/// Returns the epoch of the last `Store` command in `commands`, if any.
pub fn stored(commands: &[Command]) -> Option<&Epoch> {
    commands.iter().rev().find_map(|command| match command {
        Command::Store { epoch, .. } => Some(epoch),
        _ => None,
    })
}

/// Returns the brick ids of the in-sync replicas of `epoch`.
pub fn members(epoch: &Epoch) -> Vec<u64> {
    epoch.in_sync.iter().map(|member| member.brick).collect()
}
