//! Takes claims and renews them, at whichever peer answers.

use std::time::Duration;

use mortar_proto::control::claims_client::ClaimsClient;
use mortar_proto::control::{ClaimId, ClaimList, ClaimReply, Empty};
use mortar_proto::registry::Claim;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::super::Failure;
use super::super::connect::{Place, unreachable};
use super::super::grammar::Global;

/// Longest wait for a peer to take a connection.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Longest wait for its answer: it may have to find out who leads the registry.
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// Longest wait for the answer to a renewal: a peer needs a second to find out that no other one answers.
const RENEWAL_MAX: Duration = Duration::from_millis(1500);
/// After a renewal that nobody answered.
const AGAIN_PAUSE: Duration = Duration::from_millis(200);
/// A claim is renewed so many times in its time to live.
const RENEWALS: u32 = 5;

/// Since the host was started, also while it slept: what others have waited counts.
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// A claim that the registry has.
pub struct Taken {
    pub id: u64,
    /// Its time to live counts from here: before the registry was asked.
    asked: Duration,
}

/// The peers of the pool, as far as they are known.
#[derive(Clone)]
pub struct Pool {
    /// Those that were named come first.
    places: Vec<Place>,
    /// The one that answered last.
    at: usize,
    client: Option<ClaimsClient<Channel>>,
    /// A claim that was asked for, as long as it is not known whether the registry has it.
    asked: Option<u64>,
    patience: Duration,
}

impl Pool {
    /// The peers that these flags name: `--host` takes several, separated by commas.
    pub fn new(global: &Global) -> Self {
        let places = match Place::of(global) {
            Place::Host(hosts) => hosts
                .split(',')
                .map(|it| Place::Host(it.to_owned()))
                .collect(),
            socket @ Place::Socket(_) => vec![socket],
        };
        Pool {
            places,
            at: 0,
            client: None,
            asked: None,
            patience: ANSWER_MAX,
        }
    }

    /// Takes a claim; the inner error says who has it.
    pub async fn take(&mut self, claim: Claim) -> Result<Result<Taken, String>, Failure> {
        let (id, asked) = (claim.id, now());
        self.asked = Some(id);
        let take = async |client: &mut ClaimsClient<Channel>| client.take(claim.clone()).await;
        let reply = self.ask(take).await?;
        self.asked = None;
        match reply {
            ClaimReply { held: true, .. } => Ok(Ok(Taken { id, asked })),
            ClaimReply { is_taken: true, .. } => Ok(Err(reply.why)),
            ClaimReply { .. } => Err(Failure(reply.why)),
        }
    }

    /// Gives back what was asked for when it did not matter any more.
    pub async fn take_nothing(&mut self) {
        if let Some(id) = self.asked.take() {
            self.release(id).await;
        }
    }

    /// Gives a claim back. If nobody answers it ends by itself.
    pub async fn release(&mut self, id: u64) {
        let release =
            async |client: &mut ClaimsClient<Channel>| client.release(ClaimId { id }).await;
        drop(self.ask(release).await);
    }

    /// All claims; also learns which peers there are.
    pub async fn list(&mut self) -> Result<ClaimList, Failure> {
        let list = async |client: &mut ClaimsClient<Channel>| client.list(Empty {}).await;
        let list = self.ask(list).await?;
        for peer in &list.peers {
            let place = Place::Host(peer.clone());
            if !self.places.contains(&place) {
                self.places.push(place);
            }
        }
        Ok(list)
    }

    async fn renew(&mut self, id: u64) -> Result<ClaimReply, Failure> {
        let renew = async |client: &mut ClaimsClient<Channel>| client.renew(ClaimId { id }).await;
        self.ask(renew).await
    }

    /// Asks one peer after the other, beginning with the one that answered last.
    async fn ask<T>(
        &mut self,
        ask: impl AsyncFn(&mut ClaimsClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let mut first = None;
        for _ in 0..self.places.len() {
            match self.ask_one(&ask).await {
                Ok(answer) => return Ok(answer),
                Err((failure, IsFinal::Yes)) => return Err(failure),
                Err((failure, IsFinal::No)) => first = first.or(Some(failure)),
            }
            self.client = None;
            self.at = (self.at + 1) % self.places.len();
        }
        Err(first.unwrap_or_else(|| Failure("no peer is known".to_owned())))
    }

    async fn ask_one<T>(
        &mut self,
        ask: &impl AsyncFn(&mut ClaimsClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, (Failure, IsFinal)> {
        let place = &self.places[self.at];
        let lost = |why: &str| (unreachable(place, why), IsFinal::No);
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                let channel = place
                    .connect(CONNECT_MAX.min(self.patience))
                    .await
                    .map_err(|why| lost(&why))?;
                none.insert(ClaimsClient::new(channel))
            }
        };
        match tokio::time::timeout(self.patience, ask(client)).await {
            Err(_) => Err(lost("it does not answer")),
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(match status.code() {
                Code::Unimplemented => (
                    Failure(
                        "brickd does not know this command: it is of another version".to_owned(),
                    ),
                    IsFinal::Yes,
                ),
                Code::PermissionDenied => (Failure(status.message().to_owned()), IsFinal::Yes),
                _ if std::error::Error::source(&status).is_some() => {
                    lost("the connection was lost")
                }
                _ => (Failure(status.message().to_owned()), IsFinal::No),
            }),
        }
    }
}

/// Whether other peers would say the same.
enum IsFinal {
    Yes,
    No,
}

/// Renews a claim for as long as it lives.
pub struct Keeper {
    id: u64,
    ttl: Duration,
    pool: Pool,
    state: watch::Receiver<State>,
    task: tokio::task::JoinHandle<()>,
}

#[derive(Clone)]
enum State {
    /// The last renewal that counted was asked for then.
    Held(Duration),
    /// The pool has ended it: why.
    Lost(String),
}

impl Keeper {
    /// Renews from now on.
    pub fn start(pool: Pool, taken: Taken, ttl: Duration) -> Self {
        let (tell, state) = watch::channel(State::Held(taken.asked));
        let task = tokio::task::spawn_local(renew(pool.clone(), taken.id, ttl, tell));
        Keeper {
            id: taken.id,
            ttl,
            pool,
            state,
            task,
        }
    }

    /// The share of its time to live that has passed since the last renewal, in percent.
    pub fn spent_percent(&self) -> u128 {
        match &*self.state.borrow() {
            State::Held(last) => {
                let silence = now().saturating_sub(*last);
                silence.as_millis() * 100 / self.ttl.as_millis().max(1)
            }
            State::Lost(_) => 100,
        }
    }

    /// Waits until the pool says that the claim has ended, and why.
    pub async fn lost(&mut self) -> String {
        let lost = self.state.wait_for(|state| matches!(state, State::Lost(_)));
        match lost.await.as_deref() {
            Ok(State::Lost(why)) => why.clone(),
            Ok(State::Held(_)) | Err(_) => "it is not renewed any more".to_owned(),
        }
    }

    /// Gives the claim back.
    pub async fn release(&mut self) {
        self.task.abort();
        self.pool.release(self.id).await;
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn renew(mut pool: Pool, id: u64, ttl: Duration, tell: watch::Sender<State>) {
    // To know all peers before the one that was named goes.
    drop(pool.list().await);
    pool.patience = RENEWAL_MAX;
    loop {
        tokio::time::sleep(ttl / RENEWALS).await;
        loop {
            let asked = now();
            match pool.renew(id).await {
                Ok(reply) if reply.held => {
                    tell.send_replace(State::Held(asked));
                    break;
                }
                Ok(reply) => {
                    tell.send_replace(State::Lost(reply.why));
                    return;
                }
                Err(_) => tokio::time::sleep(AGAIN_PAUSE).await,
            }
        }
    }
}
