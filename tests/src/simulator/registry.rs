//! The simulated registry: a single state with compare-and-set, available to hosts that reach a
//! quorum of voters.

use std::collections::BTreeMap;

use brickd_replica::core::{ProposalOutcome, RegistryView, VotingMode};
use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::Epoch;

use super::Bug;
use super::message::{EpochProposal, Event, HostNo};
use super::world::World;

/// The registry's state, and each host's view of it.
#[derive(Debug, Default)]
pub struct Registry {
    pub epoch: Epoch,
    pub ancestry: Vec<EpochRef>,
    /// The epochs in which each replica was in sync, oldest first.
    listed: BTreeMap<u64, Vec<EpochRef>>,
    /// The hosts whose bricks belong to the replica set.
    pub bricks: Vec<HostNo>,
    /// Hosts `0..voters` are voters.
    pub voters: usize,
    /// The state that each host has applied, which may lag.
    seen: Vec<(Epoch, Vec<EpochRef>)>,
}

impl Registry {
    pub fn new(voters: usize, hosts: usize, replicas: usize) -> Self {
        Registry {
            bricks: (0..replicas).collect(),
            voters,
            seen: vec![Default::default(); hosts],
            ..Registry::default()
        }
    }

    fn compare_and_set(
        &mut self,
        expect: EpochRef,
        next: &Epoch,
        standalone_epochs: &[Epoch],
    ) -> ProposalOutcome {
        let current = EpochRef {
            number: self.epoch.number,
            id: self.epoch.id,
        };
        if current != expect {
            return ProposalOutcome::Refused(self.epoch.clone());
        }
        for epoch in [current]
            .into_iter()
            .chain(standalone_epochs.iter().map(|epoch| EpochRef {
                number: epoch.number,
                id: epoch.id,
            }))
        {
            if epoch.number > 0 && !self.ancestry.contains(&epoch) {
                self.ancestry.push(epoch);
            }
        }
        let surplus = self.ancestry.len().saturating_sub(64);
        self.ancestry.drain(..surplus);
        self.epoch = next.clone();
        for epoch in standalone_epochs.iter().chain([next]) {
            let named = EpochRef {
                number: epoch.number,
                id: epoch.id,
            };
            for replica in &epoch.in_sync {
                self.listed.entry(replica.brick).or_default().push(named);
            }
        }
        ProposalOutcome::Committed
    }

    /// Returns the latest epoch among `newest` and `ancestry` in which `brick` was in sync, if any.
    fn last_in_sync(
        &self,
        brick: BrickId,
        newest: &Epoch,
        ancestry: &[EpochRef],
    ) -> Option<EpochRef> {
        let known = |epoch: &&EpochRef| {
            ancestry.contains(epoch) || (epoch.number, epoch.id) == (newest.number, newest.id)
        };
        let listed = self.listed.get(&brick.0)?;
        listed.iter().rev().find(known).copied()
    }
}

impl World {
    /// Returns whether `host` is running and reaches a majority of the voters.
    pub fn has_quorum(&self, host: HostNo) -> bool {
        let voters = self.registry.voters;
        let reached = (0..voters)
            .filter(|voter| {
                self.is_running(*voter)
                    && !self.hosts[*voter].wiped
                    && (*voter == host || self.network.connected(host, *voter))
            })
            .count();
        self.is_running(host) && reached * 2 > voters
    }

    fn view_of(&self, epoch: &Epoch, ancestry: &[EpochRef], linearizable: bool) -> RegistryView {
        let last_in_sync = |brick| {
            let last = self.registry.last_in_sync(brick, epoch, ancestry)?;
            Some((brick, last.number))
        };
        RegistryView {
            synced: 0,
            restores: Vec::new(),
            last_in_sync: self.bricks().into_iter().filter_map(last_in_sync).collect(),
            epoch: epoch.clone(),
            ancestry: ancestry.to_vec(),
            bricks: self.bricks(),
            votes: if self.registry.voters == 2 {
                VotingMode::Two
            } else {
                VotingMode::Quorum
            },
            linearizable,
        }
    }

    /// Returns the ids of the bricks in the replica set.
    pub fn bricks(&self) -> Vec<BrickId> {
        let hosts = self.registry.bricks.iter();
        hosts.copied().map(World::brick).collect()
    }

    /// Returns the latest epoch in the registry view of `host` in which `brick` was in sync, if
    /// any.
    pub fn last_in_sync(&self, host: HostNo, brick: BrickId) -> Option<EpochRef> {
        let (epoch, ancestry) = &self.registry.seen[host];
        self.registry.last_in_sync(brick, epoch, ancestry)
    }

    /// Schedules a linearizable registry read for the replica on `host`.
    pub fn read_registry(&mut self, host: HostNo) {
        let incarnation = self.replicas[host].incarnation;
        let at = self.now + self.random.between(1, 12);
        self.schedule(at, Event::Read { host, incarnation });
    }

    pub fn on_read(&mut self, host: HostNo, incarnation: u64) {
        if self.has_quorum(host) {
            let newest = (self.registry.epoch.clone(), self.registry.ancestry.clone());
            self.registry.seen[host] = newest;
        }
        let linearizable = self.has_quorum(host);
        let (epoch, ancestry) = self.registry.seen[host].clone();
        let view = Box::new(self.view_of(&epoch, &ancestry, linearizable));
        let at = self.now + self.random.between(1, 6);
        self.schedule(
            at,
            Event::View {
                host,
                incarnation,
                view,
            },
        );
    }

    pub fn propose(
        &mut self,
        host: HostNo,
        expect: EpochRef,
        next: Epoch,
        standalone_epochs: Vec<Epoch>,
    ) {
        let incarnation = self.replicas[host].incarnation;
        let at = self.now + self.random.between(1, 15);
        self.schedule(
            at,
            Event::Decide(EpochProposal {
                host,
                incarnation,
                expect,
                next,
                standalone_epochs,
                late: false,
            }),
        );
    }

    pub fn on_decide(&mut self, decision: EpochProposal) {
        let EpochProposal {
            host,
            incarnation,
            expect,
            ref next,
            ref standalone_epochs,
            late,
        } = decision;
        if !self.has_quorum(host) {
            if late {
                return;
            }
            // A proposal without a reply is not aborted: the log may commit it when quorum returns.
            if self.random.chance(30) {
                let at = self.now + self.random.between(200, 9_000);
                self.schedule(
                    at,
                    Event::Decide(EpochProposal {
                        late: true,
                        ..decision
                    }),
                );
            }
            let at = self.now + self.random.between(20, 400);
            self.schedule(
                at,
                Event::Decided {
                    host,
                    incarnation,
                    expect,
                    what: ProposalOutcome::NoQuorum,
                },
            );
            return;
        }
        let mut what = self
            .registry
            .compare_and_set(expect, next, standalone_epochs);
        if self.bug == Bug::SameNumber && self.registry.epoch.number == next.number {
            what = ProposalOutcome::Committed;
        }
        self.trace(|| {
            let (number, id) = (next.number, next.id & 0xffff);
            let word = if what == ProposalOutcome::Committed {
                "commits"
            } else {
                "refuses"
            };
            let members: Vec<u64> = next.in_sync.iter().map(|replica| replica.brick).collect();
            format!(
                "registry {word} epoch {number}/{id:04x} {members:?} primary {} of host {host}",
                next.primary
            )
        });
        if what == ProposalOutcome::Committed {
            self.summary.epochs += 1;
            self.push_views();
        }
        if late || self.random.chance(3) {
            return;
        }
        let at = self.now + self.random.between(1, 10);
        self.schedule(
            at,
            Event::Decided {
                host,
                incarnation,
                expect,
                what,
            },
        );
    }

    /// Sends the current registry view to each replica whose host has quorum, dropping a few at
    /// random.
    pub fn push_views(&mut self) {
        for host in 0..self.replicas.len() {
            if !self.has_quorum(host) || self.random.chance(5) {
                continue;
            }
            let newest = (self.registry.epoch.clone(), self.registry.ancestry.clone());
            self.registry.seen[host] = newest.clone();
            let view = Box::new(self.view_of(&newest.0, &newest.1, false));
            let incarnation = self.replicas[host].incarnation;
            let at = self.now + self.random.between(1, 30);
            self.schedule(
                at,
                Event::View {
                    host,
                    incarnation,
                    view,
                },
            );
        }
    }

    /// Returns the id of the brick on `host`.
    pub fn brick(host: HostNo) -> BrickId {
        BrickId(host as u64 + 1)
    }

    /// Returns the index of the host that has `brick`.
    pub fn host_of(brick: BrickId) -> HostNo {
        brick.0 as usize - 1
    }
}
