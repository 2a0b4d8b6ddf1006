//! The simulated apply queue: schedules a replica's changes, applies them and acknowledges them.

use brickd_namespace::keys::keys_of_step;
use brickd_replica::core::ChangeAck;
use brickd_replica::primary::times::Position;

use super::Job;
use crate::simulator::Bug;
use crate::simulator::message::{Cell, Change, Event, HostNo, Step, StreamMessage};
use crate::simulator::registers::{keys_of, object_of, product_change};
use crate::simulator::world::World;

impl World {
    pub fn queue(&mut self, host: HostNo, job: Job) {
        let number = job.change.number;
        let keys = keys_of_step(&product_change(&job.change));
        let memory = &mut self.replicas[host].memory;
        memory.jobs.insert(number, job);
        if memory.queue.admit(number, keys) {
            self.schedule_apply(host, number);
        }
    }

    fn schedule_apply(&mut self, host: HostNo, number: u64) {
        let slow_disk = self.hosts[host].slow_until > self.now;
        let slow = self.random.chance(4) || slow_disk || self.hosts[host].hung_until > self.now;
        let takes = if slow_disk {
            self.random.between(100, 2_500)
        } else if slow {
            self.random.between(20, 300)
        } else {
            self.random.between(0, 3)
        };
        let incarnation = self.replicas[host].incarnation;
        let job = self.replicas[host].memory.jobs.get(&number);
        if let Some(stream) = job.and_then(|job| job.stream).filter(|_| slow) {
            self.send_ack(host, stream, number, ChangeAck::Held);
        }
        let apply = Event::Apply {
            host,
            incarnation,
            number,
        };
        self.schedule(self.now + takes, apply);
    }

    pub fn on_apply(&mut self, host: HostNo, number: u64) {
        let memory = &mut self.replicas[host].memory;
        let Some(job) = memory.jobs.remove(&number) else {
            return;
        };
        for next in memory.queue.done(&number) {
            self.schedule_apply(host, next);
        }
        if self.replicas[host].memory.disk_failed {
            if let Some(stream) = job.stream {
                self.send_ack(host, stream, number, ChangeAck::Failed);
            }
            return;
        }
        if !job.change.step.is_memory_only() {
            self.record_dirty(host, &job.change);
            // The number also survives a power cut: its page may be written back before the data.
            let applied = &mut self.replicas[host].stored.applied;
            *applied = number.max(*applied);
        }
        self.apply(host, &job.change);
        self.replicas[host].memory.unapplied.remove(&number);
        match job.stream {
            Some(stream) => self.send_ack(host, stream, number, ChangeAck::Applied),
            None => self.with_core(host, |core, now| core.on_applied(number, now)),
        }
        self.run_requested_syncs(host);
        self.continue_recovery(host, false);
    }

    /// Sends the acknowledgement `answer` for change `number` on the stream that delivered the
    /// change.
    pub fn send_ack(&mut self, host: HostNo, stream: usize, number: u64, answer: ChangeAck) {
        let ack = StreamMessage::Ack {
            number,
            answer,
            synced: 0,
        };
        self.send(stream, host, ack);
    }

    pub fn apply(&mut self, host: HostNo, change: &Change) {
        let now_ms = self.clock(host);
        let replica = &mut self.replicas[host];
        match change.step {
            Step::Set { value, .. } => {
                let cell = Cell {
                    version: change.number,
                    change_id: change.id,
                    value,
                };
                let before = &mut replica.disk.cells[change.key as usize];
                self.lineage.record_replacement(change.id, before.change_id);
                *before = cell;
            }
            Step::Heal(Some(cell)) => replica.disk.cells[change.key as usize] = cell,
            Step::Fsync => {
                for key in keys_of(object_of(change.key)).map(usize::from) {
                    replica.durable.cells[key] = replica.disk.cells[key];
                }
            }
            Step::End(session) => {
                replica.memory.ending.remove(&session);
            }
            Step::Heal(None) | Step::Sync | Step::Begin | Step::Lock { .. } | Step::Settled(_) => {}
        }
        if self.bug != Bug::ForgetTimes {
            let position = Position {
                epoch: change.epoch.number,
                number: change.number,
            };
            replica.memory.times.observe(position, change.time, now_ms);
        }
        replica.memory.sessions.apply(&product_change(change));
        if replica
            .memory
            .ahead
            .get(&change.key)
            .is_some_and(|ahead| ahead.0 == change.number)
        {
            replica.memory.ahead.remove(&change.key);
        }
    }
}
