//! Whether this peer's pool went on without it. `registry recover` on another peer begins a newer
//! generation; who was away hears of it when it meets somebody of that generation.
//!
//! A peer that starts, or has no quorum, is left behind then: what it knows of the pool is the past,
//! and its bricks answer nothing until it is probed from there. It remembers that over a restart, as
//! the others may be away the next time. A peer that has a quorum goes on: both pools are in use, and
//! which one takes the other in is for the administrator to say.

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

/// Between two looks, in milliseconds.
const LOOK_MS: u64 = 1000;
/// Longest wait for one peer's answer, in milliseconds: a start waits for the first look.
const ASK_MS: u64 = 500;
/// Peers asked in one look after the first.
const ASKED_MAX: usize = 8;

/// A generation of this peer's pool that began without it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Newer {
    /// Its number.
    pub generation: u64,
    /// Who told of it.
    pub peer: u64,
    /// That peer's host.
    pub host: String,
}

impl Newer {
    /// What the administrator is told of the peer `me` that was left behind.
    pub fn advice(&self, me: &str) -> String {
        let Newer {
            generation, host, ..
        } = self;
        format!(
            "the pool went on without {me}, in generation {generation} on {host}: run 'mortar peer \
             probe {me}' on {host}; or, if {host} is lost for good, 'mortar registry recover --force' \
             on {me}"
        )
    }
}

/// What this peer's generation of its pool is, as far as it has heard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// This life has just begun, and nobody was asked yet.
    Unknown,
    /// It knows of no newer one, or has a quorum all the same.
    #[default]
    Newest,
    /// The pool went on without it.
    LeftBehind(Newer),
}

/// What another peer says of itself.
#[derive(Clone, Debug)]
struct Answer {
    peer: u64,
    host: String,
    pool: u64,
    generation: u64,
    /// 0 = it does not say.
    generation_id: u64,
    /// Its generation has a quorum, and it takes part.
    goes_on: bool,
}

/// What follows from the answers, for a peer without a quorum.
fn judge(now: &Standing, mine: &PoolMeta, answers: &[Answer]) -> Standing {
    let of_pool = || answers.iter().filter(|answer| answer.pool == mine.pool);
    // Who merely restarts belongs to those that went on.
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

/// Runs until the registry ends.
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
    /// Asks others of which generation they are, in a large pool some of them from the one at `from`
    /// on, and keeps what follows.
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

    /// Whether the peer that told of a newer generation answers, and is of one still.
    pub(super) async fn is_met(&self, newer: &Newer) -> bool {
        let (Some(node), Some(peer)) = (self.node(), self.peer(newer.peer)) else {
            return false;
        };
        let answer = self.ask_generation(&peer.host, &address(&peer)).await;
        answer.is_some_and(|answer| {
            answer.pool == node.pool.pool && answer.generation > node.pool.generation
        })
    }

    /// All peers that the registry or Raft's membership knows, with their hosts and addresses.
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
            // Older ones tell it in another place.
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

    /// Takes up another standing: durably before anybody acts on it.
    async fn stand(&self, node: &Arc<Node>, next: Standing) {
        let life = self.life();
        if !life.node.as_ref().is_some_and(|now| Arc::ptr_eq(now, node)) {
            return;
        }
        let newer = match &next {
            Standing::LeftBehind(newer) => Some(newer),
            Standing::Newest | Standing::Unknown => None,
        };
        // Plain numbers and a name are always fit for JSON.
        if let Ok(written) = to_json(&newer)
            && (newer.is_some() || node.standing.get() != Standing::Unknown)
        {
            let puts = vec![Put::Meta(Key::LeftBehind, written)];
            if let Err(error) = life.disk.write_durable(puts).await {
                tracing::info!(
                    "that the pool went on without this peer is not written down: {error}"
                );
            }
        }
        if let Some(newer) = newer {
            let advice = newer.advice(&self.local().host);
            tracing::warn!("this peer's bricks answer nothing: {advice}");
        }
        node.standing.set(next);
        life.applied.tell_again();
    }
}

/// The standing of one life, and who was met, to be read by all.
#[derive(Debug, Default)]
pub struct Stands {
    now: Mutex<Standing>,
    /// Peers of this pool that answered last from another generation of it. Taken alone.
    apart: Mutex<BTreeSet<u64>>,
}

impl Stands {
    /// Of a life that goes on with what was on the disk.
    pub fn after(left_behind: Option<Newer>) -> Self {
        let standing = left_behind.map_or(Standing::Unknown, Standing::LeftBehind);
        Stands {
            now: Mutex::new(standing),
            apart: Mutex::default(),
        }
    }

    /// As it is now.
    pub fn get(&self) -> Standing {
        lock(&self.now).clone()
    }

    /// Peers that are to be probed: another generation of the pool is theirs. Nobody for a peer that
    /// was left behind: it is to be probed itself.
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
            "another pool"
        );
        assert_eq!(
            judge(&[answer(2, 5, 3, 71), answer(3, 5, 4, 72)]),
            left(3, 4)
        );
    }

    /// A rogue recovery on a host that was cut off must not stop the majority, one restart after the
    /// other.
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
        // Older ones tell the number alone.
        stands.met(&mine(2), &[answer(5, 5, 1, 0), answer(6, 5, 2, 0)]);
        assert_eq!(stands.apart().into_iter().collect::<Vec<_>>(), [2, 5]);
        stands.met(&mine(2), &[answer(2, 5, 2, MINE)]);
        assert_eq!(stands.apart().into_iter().collect::<Vec<_>>(), [5]);
    }

    #[test]
    fn who_was_left_behind_stays_so_until_the_other_came_over() {
        let now = left(2, 3);
        assert_eq!(judge(&now, &mine(2), &[]), now, "it is away");
        assert_eq!(
            judge(&now, &mine(2), &[answer(2, 0, 0, 0)]),
            now,
            "it is in no pool"
        );
        assert_eq!(judge(&now, &mine(2), &[answer(3, 5, 2, MINE)]), now);
        let came = [answer(2, 5, 2, MINE)];
        assert_eq!(judge(&now, &mine(2), &came), Standing::Newest);
    }
}
