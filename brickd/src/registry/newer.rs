//! Detects that this peer's pool generation was superseded. `registry recover` on another peer
//! starts a newer generation; a peer that was offline learns of it by contacting a member of that
//! generation.
//!
//! A peer that is starting up, or has no quorum, then marks itself superseded: its registry is
//! obsolete, and its bricks serve nothing until it is probed from the newer generation. The mark is
//! persisted, because the other peers may be offline at the next start. A peer that has quorum
//! continues: both generations are in use, and the administrator decides which absorbs the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mortar_proto::control::Empty;
use mortar_proto::control::pool_client::PoolClient;
use serde::{Deserialize, Serialize};

use super::Inner;
use super::disk::{Key, Put, to_json};
use super::network::address;
use super::node::Node;
use super::types::PoolMeta;

/// Interval between polls, in milliseconds.
const LOOK_MS: u64 = 1000;
/// Timeout for one peer's reply, in milliseconds. Startup waits for the first poll.
const ASK_MS: u64 = 500;
/// Maximum number of peers queried in each poll after the first.
const ASKED_MAX: usize = 8;

/// A newer generation of this peer's pool that was started without this peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Newer {
    /// The generation number.
    pub generation: u64,
    /// Id of the peer that reported the generation.
    pub peer: u64,
    /// Host name of the reporting peer.
    pub host: String,
}

impl Newer {
    /// Returns the message that tells the administrator how to bring back the superseded host `me`.
    pub fn advice(&self, me: &str) -> String {
        let Newer {
            generation, host, ..
        } = self;
        format!(
            "the pool was recovered without {me} and is at generation {generation} on {host}: \
             run 'mortar peer probe {me}' on {host}; or, if {host} is permanently lost, 'mortar \
             registry recover --force' on {me}"
        )
    }
}

/// Whether this peer's pool generation is the current one, as far as it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// The peer has just started and has not polled the others yet.
    Unknown,
    /// No newer generation is known, or this generation still has quorum.
    #[default]
    Newest,
    /// The pool was recovered into a newer generation without this peer.
    LeftBehind(Newer),
}

/// The pool and generation that another peer reports for itself.
#[derive(Clone, Debug)]
struct Answer {
    peer: u64,
    host: String,
    pool: u64,
    generation: u64,
    /// 0 if not reported.
    generation_id: u64,
    /// The peer is an active member of a generation that has quorum.
    goes_on: bool,
}

/// Computes the next generation status of a peer without quorum from its current status `now`, its
/// own pool metadata `mine` and the other peers' replies.
fn judge(now: &Standing, mine: &PoolMeta, answers: &[Answer]) -> Standing {
    let of_pool = || answers.iter().filter(|answer| answer.pool == mine.pool);
    // A restarting peer stays with its own generation if that is still active.
    let is_with_mine =
        |answer: &Answer| answer.generation_id == mine.generation_id && answer.goes_on;
    if *now == Standing::Unknown && of_pool().any(is_with_mine) {
        return Standing::Newest;
    }
    let newer = of_pool().filter(|answer| answer.generation > mine.generation);
    if let Some(newest) = newer.max_by_key(|answer| answer.generation) {
        return Standing::LeftBehind(Newer {
            generation: newest.generation,
            peer: newest.peer,
            host: newest.host.clone(),
        });
    }
    let came_here = |newer: &Newer| {
        of_pool()
            .any(|answer| answer.peer == newer.peer && answer.generation_id == mine.generation_id)
    };
    match now {
        Standing::LeftBehind(newer) if !came_here(newer) => now.clone(),
        Standing::LeftBehind(_) | Standing::Unknown | Standing::Newest => Standing::Newest,
    }
}

/// Periodically polls other peers for a newer pool generation. Runs until the registry stops.
pub async fn run(inner: Weak<Inner>) {
    let mut asked = 0;
    loop {
        let Some(inner) = inner.upgrade() else { return };
        if *inner.stopping.borrow() {
            return;
        }
        if let Some(node) = inner.node() {
            inner.look_for_newer(&node, asked).await;
        }
        asked += ASKED_MAX;
        drop(inner);
        tokio::time::sleep(Duration::from_millis(LOOK_MS)).await;
    }
}

impl Inner {
    /// Queries other peers for their pool generation, then updates and returns this peer's
    /// generation status. In a large pool, polls after the first query only a window of peers at
    /// offset `from`.
    pub(super) async fn look_for_newer(
        self: &Arc<Self>,
        node: &Arc<Node>,
        from: usize,
    ) -> Standing {
        let now = node.standing.get();
        let mut others = self.all_met(node);
        if now != Standing::Unknown && others.len() > ASKED_MAX {
            let begin = from % others.len();
            others.rotate_left(begin);
            others.truncate(ASKED_MAX);
        }
        let asks = others
            .iter()
            .map(|(_, host, address)| self.ask_generation(host, address));
        let answers = futures::future::join_all(asks).await;
        let answers: Vec<Answer> = answers.into_iter().flatten().collect();
        node.standing.met(&node.pool, &answers);
        let next = judge(&now, &node.pool, &answers);
        if next == now {
            return now;
        }
        let goes_on = now == Standing::Newest && self.barrier().await.is_ok();
        if goes_on {
            return now;
        }
        self.stand(node, next.clone()).await;
        next
    }

    /// Returns whether the peer that reported `newer` is reachable and still in a newer generation
    /// of this pool.
    pub(super) async fn is_met(&self, newer: &Newer) -> bool {
        let (Some(node), Some(peer)) = (self.node(), self.peer(newer.peer)) else {
            return false;
        };
        let answer = self.ask_generation(&peer.host, &address(&peer)).await;
        answer.is_some_and(|answer| {
            answer.pool == node.pool.pool && answer.generation > node.pool.generation
        })
    }

    /// Returns the id, host and address of every other peer in the view or the Raft membership.
    fn all_met(&self, node: &Node) -> Vec<(u64, String, String)> {
        let metrics = node.metrics();
        let members = metrics.membership_config.membership().nodes();
        let mut others: BTreeMap<u64, (String, String)> = members
            .map(|(id, known)| (*id, (known.addr.clone(), known.addr.clone())))
            .collect();
        let life = self.life();
        let state = life.applied.state();
        let known = state.view.peers.values();
        others.extend(known.map(|peer| (peer.id, (peer.host.clone(), address(peer)))));
        others.remove(&node.pool.peer);
        let others = others.into_iter();
        others
            .map(|(id, (host, address))| (id, host, address))
            .collect()
    }

    async fn ask_generation(&self, host: &str, address: &str) -> Option<Answer> {
        let channel = self.connections.to_address(address).ok()?;
        let mut client = PoolClient::new(channel);
        let asked = async {
            let who = client.identify(Empty {}).await.ok()?.into_inner();
            // Older releases report the generation only in the status reply.
            let generation = match who.generation {
                0 => client.status(Empty {}).await.ok()?.get_ref().generation,
                generation => generation,
            };
            Some(Answer {
                peer: who.peer,
                host: host.to_owned(),
                pool: who.pool,
                generation,
                generation_id: who.generation_id,
                goes_on: who.goes_on,
            })
        };
        tokio::time::timeout(Duration::from_millis(ASK_MS), asked)
            .await
            .ok()?
    }

    /// Sets the generation status to `next`, persisting it before waking the view subscribers. Does
    /// nothing if `node` is no longer the current Raft node.
    async fn stand(&self, node: &Arc<Node>, next: Standing) {
        let life = self.life();
        if !life.node.as_ref().is_some_and(|now| Arc::ptr_eq(now, node)) {
            return;
        }
        let newer = match &next {
            Standing::LeftBehind(newer) => Some(newer),
            Standing::Newest | Standing::Unknown => None,
        };
        // Serializing integers and a string cannot fail.
        if let Ok(written) = to_json(&newer)
            && (newer.is_some() || node.standing.get() != Standing::Unknown)
        {
            let puts = vec![Put::Meta(Key::LeftBehind, written)];
            if let Err(error) = life.disk.write_durable(puts).await {
                tracing::info!(
                    "cannot persist whether this peer's pool generation is superseded: {error}"
                );
            }
        }
        if let Some(newer) = newer {
            let advice = newer.advice(&self.local().host);
            tracing::warn!("this peer's bricks will not serve requests: {advice}");
        }
        node.standing.set(next);
        life.applied.tell_again();
    }
}

/// Shared generation status of one Raft instance, and the peers found in other generations.
#[derive(Debug, Default)]
pub struct Stands {
    now: Mutex<Standing>,
    /// Peers whose last reply came from another generation of this pool. Leaf lock.
    apart: Mutex<BTreeSet<u64>>,
}

impl Stands {
    /// Creates the tracker for a restarted peer: superseded if the persisted `left_behind` is set,
    /// otherwise unknown until the first poll.
    pub fn after(left_behind: Option<Newer>) -> Self {
        let standing = left_behind.map_or(Standing::Unknown, Standing::LeftBehind);
        Stands {
            now: Mutex::new(standing),
            apart: Mutex::default(),
        }
    }

    /// Returns the current generation status.
    pub fn get(&self) -> Standing {
        lock(&self.now).clone()
    }

    /// Returns the peers that run another generation of the pool and must be probed again. Empty
    /// unless this peer's generation is current: a superseded peer must itself be probed.
    pub fn apart(&self) -> BTreeSet<u64> {
        match self.get() {
            Standing::Newest => lock(&self.apart).clone(),
            Standing::Unknown | Standing::LeftBehind(_) => BTreeSet::new(),
        }
    }

    /// Records that a peer has joined this generation, without waiting for the next poll.
    pub(super) fn joined(&self, peer: u64) {
        lock(&self.apart).remove(&peer);
    }

    fn set(&self, next: Standing) {
        *lock(&self.now) = next;
    }

    fn met(&self, mine: &PoolMeta, answers: &[Answer]) {
        let mut apart = lock(&self.apart);
        for answer in answers {
            let is_mine = match answer.generation_id {
                0 => answer.generation == mine.generation,
                id => id == mine.generation_id,
            };
            match answer.pool == mine.pool && !is_mine {
                true => apart.insert(answer.peer),
                false => apart.remove(&answer.peer),
            };
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINE: u64 = 70;

    fn mine(generation: u64) -> PoolMeta {
        PoolMeta {
            peer: 1,
            pool: 5,
            generation,
            generation_id: MINE,
            ..PoolMeta::default()
        }
    }

    fn answer(peer: u64, pool: u64, generation: u64, generation_id: u64) -> Answer {
        Answer {
            goes_on: false,
            peer,
            host: format!("gfs0{peer}"),
            pool,
            generation,
            generation_id,
        }
    }

    fn left(peer: u64, generation: u64) -> Standing {
        Standing::LeftBehind(Newer {
            generation,
            peer,
            host: format!("gfs0{peer}"),
        })
    }

    #[test]
    fn only_a_newer_generation_of_the_same_pool_leaves_behind() {
        let judge = |answers: &[Answer]| judge(&Standing::Unknown, &mine(2), answers);
        assert_eq!(judge(&[]), Standing::Newest);
        assert_eq!(
            judge(&[answer(2, 5, 2, 71), answer(3, 5, 1, 60)]),
            Standing::Newest
        );
        assert_eq!(
            judge(&[answer(2, 6, 9, 71)]),
            Standing::Newest,
            "different pool"
        );
        assert_eq!(
            judge(&[answer(2, 5, 3, 71), answer(3, 5, 4, 72)]),
            left(3, 4)
        );
    }

    /// A rogue recovery on a partitioned host must not take down the majority as its peers restart
    /// one by one.
    #[test]
    fn who_restarts_among_those_that_go_on_goes_on_with_them() {
        let others = [
            answer(2, 5, 3, 71),
            Answer {
                goes_on: true,
                ..answer(3, 5, 2, MINE)
            },
        ];
        assert_eq!(
            judge(&Standing::Unknown, &mine(2), &others),
            Standing::Newest
        );
        let now = left(2, 3);
        assert_eq!(judge(&now, &mine(2), &others), now);
    }

    #[test]
    fn who_is_of_another_generation_is_to_be_probed() {
        let stands = Stands::default();
        let others = [
            answer(2, 5, 2, 71),
            answer(3, 5, 2, MINE),
            answer(4, 6, 2, 71),
        ];
        stands.met(&mine(2), &others);
        // Older releases report only the generation number.
        stands.met(&mine(2), &[answer(5, 5, 1, 0), answer(6, 5, 2, 0)]);
        assert_eq!(stands.apart().into_iter().collect::<Vec<_>>(), [2, 5]);
        stands.met(&mine(2), &[answer(2, 5, 2, MINE)]);
        assert_eq!(stands.apart().into_iter().collect::<Vec<_>>(), [5]);
    }

    #[test]
    fn who_was_left_behind_stays_so_until_the_other_came_over() {
        let now = left(2, 3);
        assert_eq!(judge(&now, &mine(2), &[]), now, "the reporting peer is offline");
        assert_eq!(
            judge(&now, &mine(2), &[answer(2, 0, 0, 0)]),
            now,
            "the reporting peer is in no pool"
        );
        assert_eq!(judge(&now, &mine(2), &[answer(3, 5, 2, MINE)]), now);
        let came = [answer(2, 5, 2, MINE)];
        assert_eq!(judge(&now, &mine(2), &came), Standing::Newest);
    }
}
