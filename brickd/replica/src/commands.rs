//! Delivers events to the core state machine and executes the commands that it returns.

use mortar_common::BrickId;
use mortar_sys::now_ms;
use tracing::{info, warn};

use super::Replica;
use super::core::{Command, Core, Role};
use super::primary::pending::Stage;

impl Replica {
    /// Delivers an event by calling `happened` with the locked core state machine and the current
    /// time, then executes the returned commands outside the lock.
    pub(super) fn event(&self, happened: impl FnOnce(&mut Core, u64) -> Vec<Command>) {
        let commands = happened(&mut self.lock_core(), now_ms());
        self.run_commands(commands);
    }

    /// Executes the `commands` of the replication state machine in order, then wakes the threads
    /// that wait for its state to change. Wakes none if `commands` is empty.
    pub(super) fn run_commands(&self, commands: Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        for command in commands {
            self.execute_command(command);
        }
        self.core_changed.notify_all();
    }

    fn execute_command(&self, command: Command) {
        match command {
            Command::Apply(number) => self.pending.advance(number, Stage::MayApply),
            Command::Reply(number) => {
                self.pending.advance(number, Stage::MayReply);
            }
            Command::Abandon(numbers) => {
                for number in numbers {
                    self.pending.advance(number, Stage::Abandoned);
                }
            }
            Command::OpenStream {
                to,
                incarnation,
                joined,
            } => {
                self.open_stream(to, incarnation, joined);
            }
            Command::CloseStream(to) => self.close_stream(to),
            Command::Heartbeat { to, sent } => self.ports.send(to, self.build_heartbeat(to, sent)),
            Command::HeartbeatReply { to, sent } => {
                self.ports.send(to, self.build_heartbeat_reply(to, sent))
            }
            Command::Query(to) => self.ports.send(to, self.build_state_query(to)),
            Command::ReadRegistry => self.in_background(|replica| {
                if let Some(view) = replica.ports.read_registry() {
                    replica.on_registry_view(view);
                }
            }),
            Command::Propose { .. } if self.stop.is_stopped() => {}
            Command::Propose {
                expect,
                next,
                unregistered_ancestors,
            } => {
                self.in_background(move |replica| {
                    let outcome = replica.propose(expect, &next, &unregistered_ancestors);
                    replica.event(|core, now| core.on_proposal_outcome(expect, outcome, now));
                });
            }
            Command::Store {
                epoch,
                ancestry,
                standalone,
            } => self.store_epoch(epoch, ancestry, standalone),
            Command::MarkDirty {
                brick,
                incarnation,
                epoch,
                unacked,
            } => {
                let eviction = self.eviction_record(brick, incarnation, epoch);
                self.log_missed_changes(brick, eviction, &unacked);
            }
            Command::SuspectDivergence {
                brick,
                epoch,
                cleared_by,
            } => {
                if let Err(failure) = self
                    .heal_tracker
                    .suspect_divergence(brick, epoch, cleared_by)
                {
                    self.disk_failed(&failure);
                }
            }
            Command::StartHeal(brick) => self.heal_driver().start(brick),
            Command::StopHeal(brick) => self.heal_driver().stop(brick),
            Command::SendSessionState(brick) => self.transfer_session_state(brick),
            Command::Recover => self.in_background(|replica| replica.recover()),
            Command::SkipOrdered(number) => {
                self.follower_state.note_fetched(number);
            }
            Command::RoleChanged(role) => self.role_changed(&role),
        }
    }

    fn role_changed(&self, role: &Role) {
        if matches!(role, Role::Backup | Role::Recovering) {
            self.follower_state.end_join();
        }
        let epoch = self.lock_core().epoch().clone();
        let volume = &self.setting.volume_name;
        let number = epoch.number;
        let brick = self.ports.name_of(self.setting.me);
        let in_sync: Vec<String> = epoch
            .in_sync
            .iter()
            .map(|copy| self.ports.name_of(BrickId(copy.brick)))
            .collect();
        let in_sync = in_sync.join(", ");
        match role {
            Role::Stopped(_) if self.stop.is_stopped() => info!(volume, brick, "halted"),
            Role::SplitBrain | Role::Stopped(_) => {
                warn!(
                    volume,
                    brick,
                    epoch = number,
                    ?role,
                    "replica does not serve clients: it has failed, or is fenced after a \
                     split-brain"
                );
            }
            _ => info!(volume, brick, epoch = number, in_sync, ?role, "role"),
        }
        if matches!(role, Role::Out | Role::Syncing | Role::SplitBrain)
            && !epoch.lists(self.setting.me.0)
        {
            self.lock_grace.on_eviction();
        }
        self.integrity().adapt_verification(role);
        let last = self.newest_change_number();
        let heal_tracker = &self.heal_tracker;
        let incarnation = self.setting.incarnation;
        if let Err(failure) =
            heal_tracker.on_role_change(role, &epoch, incarnation, last, &self.ports.bricks())
        {
            return self.disk_failed(&failure);
        }
        self.split_brain().invalidate_conflicts();
        // Notify this host's replicas of the volume's other sets, so that objects referenced from
        // this side of a partition are never served by the other side.
        self.ports.notify_siblings();
        if *role == Role::Primary {
            self.leases().maintain();
            self.sessions().load_orphans();
        } else if *role == Role::Backup && self.store.stored_state().copied {
            // The heal is durable. After a restart, this brick must not pass for a restored backup.
            self.store_progress();
        } else if *role == Role::Out {
            // The tick queries the primary, which then starts the heal.
            self.in_background(|replica| replica.event(|core, now| core.tick(now)));
        }
    }
}
