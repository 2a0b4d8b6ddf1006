//! `volume replace-brick` and `volume reset-brick`: replace a replica with a new, empty one.
//!
//! The old replica is stopped first, and the primary evicts it from the epoch like any offline
//! replica. The admin service does not write that epoch itself: only the replica set knows which
//! replicas hold the acknowledged changes, and with two voters an externally proposed epoch could
//! be committed after a replica has continued standalone. The registry then substitutes a brick
//! with a new id, which was never in sync and is filled by self-heal.

use std::time::Duration;

use mortar_common::{BrickId, VolumeId};
use mortar_proto::control::{
    CopyReason, PrepareBrickRequest, PrepareStep, ResetBrickStep, VolumeReplaceBrickRequest,
    VolumeResetBrickRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, Copy, Limits, Peer, ReplaceBrick, ReplicaSet, View, Volume, VolumeStatus,
};

use super::bricks::{self, BrickSpec};
use super::lost_set::given_up_words;
use super::making::id_of;
use super::reason::reason_of;
use super::volumes::{START_POLL, find_brick, place};
use super::{AdminService, ProposeError, Refusal};
use crate::options::Options;

/// Maximum wait, beyond the ping timeout, for a stopped brick to be evicted from its set's epoch.
/// Its host may have failed silently, and the registry may need to elect a leader.
const OUT_WAIT_MAX: Duration = Duration::from_secs(20);
/// Maximum wait for a stopped brick to flush its data and close its directory.
pub(super) const FOLDER_WAIT_MAX: Duration = Duration::from_secs(20);

/// A brick that is being removed or replaced.
pub(super) struct Leaving {
    pub volume: Volume,
    id: VolumeId,
    pub brick: Brick,
    peer: Option<Peer>,
    pub spec: BrickSpec,
}

/// The brick that replaces the outgoing one.
struct Coming {
    peer: Peer,
    spec: BrickSpec,
    id: BrickId,
}

/// The status of an outgoing replica in its set's epoch, according to the registry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    /// The replica has been evicted: it is no longer in sync.
    IsOut,
    /// The replica is in sync, but so is another one that has not been stopped.
    IsNeededNoMore,
    /// No other in-sync replica is running: a concurrent command has stopped them.
    NoneElseRuns,
}

fn standing(view: &View, leaving: &Leaving) -> Standing {
    let epoch = set_of(view, leaving).and_then(|set| set.epoch.as_ref());
    let is_in_sync = |id: u64| {
        let mut in_sync = epoch.iter().flat_map(|epoch| &epoch.in_sync);
        in_sync.any(|copy| copy.brick == id)
    };
    if !is_in_sync(leaving.brick.id) {
        return Standing::IsOut;
    }
    let volume = view.volumes.get(&leaving.volume.name);
    let mut others = volume.iter().flat_map(|volume| &volume.bricks);
    let runs = |brick: &Brick| brick.status() == BrickStatus::BrickUp && is_in_sync(brick.id);
    match others.any(|brick| brick.id != leaving.brick.id && runs(brick)) {
        true => Standing::IsNeededNoMore,
        false => Standing::NoneElseRuns,
    }
}

impl AdminService {
    pub(super) async fn replace_brick(
        &self,
        request: VolumeReplaceBrickRequest,
    ) -> Result<String, Refusal> {
        let leaving = self.leaving(&request.volume, &request.brick)?;
        let coming = self.coming(&request.with).await?;
        if is_same(&leaving, &coming) {
            return Err(Refusal(format!(
                "cannot replace {0} with itself; to rebuild the brick in the same directory, use \
                 'mortar volume reset-brick {1} {0} start'",
                leaving.spec, leaving.volume.name
            )));
        }
        let view = self.registry.view();
        let new_place = [(coming.peer.clone(), coming.spec.clone())];
        bricks::check_places(&view, &new_place)?;
        if self.is_set_down(&leaving).await {
            let done = self.start_set_empty(&leaving, &coming).await?;
            return Ok(format!(
                "replace-brick commit force operation successful: {done}"
            ));
        }
        self.check_not_needed(&leaving, &[leaving.brick.id]).await?;
        let limits = self.check_folder(&leaving, &coming, true).await?;
        self.check_room_for(&leaving, &coming).await?;
        self.make_folder(&leaving, &coming, true).await?;
        if let Err(refusal) = self.put_out(&leaving).await {
            return Err(self.take_back(&leaving, &coming, refusal).await);
        }
        match self
            .commit(&leaving, &coming, limits, What::ReplaceBrick)
            .await
        {
            Ok(()) => {}
            Err(ProposeError::NotMade(why)) => {
                self.let_run_again(&leaving).await;
                return Err(self.take_back(&leaving, &coming, Refusal(why)).await);
            }
            // The change may have been applied, so the new brick directory must stay.
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        let mut done = "replace-brick commit force operation successful".to_owned();
        if leaving.adds_copy_to(&coming.peer) {
            done.push_str(&format!(
                ". Another replica is also on {}: if that host fails, both are lost. Replace one \
                 of them with a brick on another host",
                coming.peer.host
            ));
        }
        match self.give_folder_back(&leaving, false).await {
            Ok(()) => Ok(done),
            Err(why) => Ok(format!("{done}; {}", leaving.kept(&why))),
        }
    }

    pub(super) async fn reset_brick(
        &self,
        request: VolumeResetBrickRequest,
    ) -> Result<String, Refusal> {
        let leaving = self.leaving(&request.volume, &request.brick)?;
        match request.step() {
            ResetBrickStep::ResetBrickStart if self.is_set_down(&leaving).await => {
                self.set_brick(
                    &leaving.volume.name,
                    leaving.brick.id,
                    BrickStatus::BrickDown,
                )
                .await?;
                Ok(format!(
                    "reset-brick start operation successful. No brick of this replica set is \
                     running, so a commit abandons all files of the set; to cancel, run 'mortar \
                     brick start {}'",
                    leaving.spec
                ))
            }
            ResetBrickStep::ResetBrickStart => {
                self.check_not_needed(&leaving, &[leaving.brick.id]).await?;
                self.put_out(&leaving).await?;
                // The administrator may empty the directory next, so the brick must have closed it.
                let _ = tokio::time::timeout(FOLDER_WAIT_MAX, self.wait_ended(&leaving)).await;
                Ok("reset-brick start operation successful".to_owned())
            }
            ResetBrickStep::ResetBrickCommit => {
                let coming = self.coming(&request.with).await?;
                self.reset_commit(&leaving, &coming, request.force).await
            }
        }
    }

    async fn reset_commit(
        &self,
        leaving: &Leaving,
        coming: &Coming,
        force: bool,
    ) -> Result<String, Refusal> {
        let name = &leaving.volume.name;
        if !is_same(leaving, coming) {
            return Err(Refusal::new(
                "When destination brick is new, please use replace-brick command.",
            ));
        }
        if leaving.brick.status() != BrickStatus::BrickDown {
            return Err(Refusal(format!(
                "Source brick must be stopped. Please use mortar volume reset-brick {name} {} \
                 start.",
                leaving.spec
            )));
        }
        if force && self.is_set_down(leaving).await {
            let done = self.start_set_empty(leaving, coming).await?;
            return Ok(format!(
                "reset-brick commit force operation successful: {done}"
            ));
        }
        self.check_not_needed(leaving, &[leaving.brick.id]).await?;
        self.check_room_for(leaving, coming).await?;
        self.put_out(leaving).await?;
        if force {
            // Discard the old brick's state: it is out of sync, and a rebuild was requested.
            self.give_folder_back(leaving, true).await?;
        }
        let limits = self.check_folder(leaving, coming, force).await?;
        self.make_folder(leaving, coming, force).await?;
        match self
            .commit(leaving, coming, limits, What::ReplaceBrick)
            .await
        {
            Ok(()) if force => Ok("reset-brick commit force operation successful".to_owned()),
            Ok(()) => Ok("reset-brick commit operation successful".to_owned()),
            Err(ProposeError::NotMade(why)) => {
                Err(self.take_back(leaving, coming, Refusal(why)).await)
            }
            Err(ProposeError::Unknown(why)) => Err(Refusal(why)),
        }
    }

    /// Abandons the data of a lost replica set: replaces `leaving` with the empty brick `coming`,
    /// which becomes the set's only in-sync replica. Returns the message for the administrator.
    async fn start_set_empty(&self, leaving: &Leaving, coming: &Coming) -> Result<String, Refusal> {
        self.check_lost(leaving).await?;
        let limits = self.check_folder(leaving, coming, true).await?;
        self.make_folder(leaving, coming, true).await?;
        match self.commit(leaving, coming, limits, What::GiveUpSet).await {
            Ok(()) => {}
            Err(ProposeError::NotMade(why)) => {
                return Err(self.take_back(leaving, coming, Refusal(why)).await);
            }
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        let volume = self.volume(&leaving.volume.name)?;
        self.trust(&volume, coming.id.0).await.map_err(|why| {
            Refusal(format!(
                "the brick was replaced but is not serving yet ({why}): run 'mortar volume start \
                 {} force {}'",
                volume.name, coming.spec
            ))
        })?;
        Ok(given_up_words(&volume, coming.id.0))
    }

    async fn check_room_for(&self, leaving: &Leaving, coming: &Coming) -> Result<(), Refusal> {
        let new = coming.request(leaving, PrepareStep::PrepareCheck, true);
        let who = || format!("{} cannot replace {}", coming.spec, leaving.spec);
        self.check_room(&leaving.volume, &coming.peer, new, who)
            .await
    }

    /// Looks up the brick to remove or replace, given as `HOST:/PATH`. Fails if the volume is not
    /// started or has no such brick.
    pub(super) fn leaving(&self, volume: &str, brick: &str) -> Result<Leaving, Refusal> {
        let spec: BrickSpec = brick.parse()?;
        let volume = self.volume(volume)?;
        let name = &volume.name;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} is not in the started state"
            )));
        }
        let view = self.registry.view();
        let found = find_brick(&view, &volume, &spec)
            .cloned()
            .ok_or_else(|| Refusal(format!("brick: {spec} does not exist in volume: {name}")))?;
        let id = id_of(&volume)?;
        Ok(Leaving {
            peer: view.peers.get(&found.peer).cloned(),
            volume,
            id,
            brick: found,
            spec,
        })
    }

    async fn coming(&self, brick: &str) -> Result<Coming, Refusal> {
        let spec: BrickSpec = brick.parse()?;
        let peers = self.known_peers(&self.registry.view());
        let placed = place(&peers, vec![spec]).await?;
        let (peer, spec) = placed
            .into_iter()
            .next()
            .ok_or_else(|| Refusal::new("no new brick given"))?;
        Ok(Coming {
            peer,
            spec,
            id: BrickId::random(),
        })
    }

    /// Checks that `leaving` can be removed without data loss: another in-sync replica is online,
    /// and `leaving` is not in split-brain. `all` lists the ids of all bricks being removed,
    /// including this one.
    pub(super) async fn check_not_needed(
        &self,
        leaving: &Leaving,
        all: &[u64],
    ) -> Result<(), Refusal> {
        let view = self.registry.view();
        let in_sync = set_of(&view, leaving).and_then(|set| set.epoch.as_ref());
        let others: Vec<_> = in_sync
            .map_or(&[][..], |epoch| &epoch.in_sync)
            .iter()
            .filter(|copy| !all.contains(&copy.brick))
            .collect();
        if others.is_empty() {
            return Err(Refusal(format!(
                "cannot remove {}: it is the only in-sync replica; wait until another brick is \
                 healed and 'mortar volume heal {} info' lists nothing",
                leaving.spec, leaving.volume.name
            )));
        }
        let states = self.brick_states(&view, &leaving.volume.name).await;
        let apart = |id: u64| {
            states
                .get(&id)
                .is_some_and(|state| reason_of(state) == CopyReason::ReasonSplit)
        };
        // A replica that is dead but not yet evicted could not take over from this one.
        let lives = |copy: &&Copy| {
            states
                .get(&copy.brick)
                .is_some_and(|state| state.online && state.incarnation == copy.incarnation)
        };
        if !others.iter().any(lives) {
            return Err(Refusal(format!(
                "cannot remove {}: no other in-sync replica is reachable; check 'mortar volume \
                 status {}'",
                leaving.spec, leaving.volume.name
            )));
        }
        if apart(leaving.brick.id) {
            return Err(Refusal(format!(
                "cannot remove {}: it holds changes that no other replica has; resolve the \
                 split-brain first ('mortar volume heal {} info split-brain')",
                leaving.spec, leaving.volume.name
            )));
        }
        Ok(())
    }

    /// Stops the outgoing brick and waits until its replica set has evicted it from the epoch. If
    /// the eviction does not happen, restarts the brick and fails.
    pub(super) async fn put_out(&self, leaving: &Leaving) -> Result<(), Refusal> {
        let name = &leaving.volume.name;
        let runs = leaving.brick.status() == BrickStatus::BrickUp;
        let conflict = || {
            Refusal(format!(
                "a concurrent command is stopping the other replicas of {}: check its result \
                 with 'mortar volume info {name}' and try again",
                leaving.spec
            ))
        };
        if runs && standing(&self.registry.view(), leaving) == Standing::NoneElseRuns {
            return Err(conflict());
        }
        if runs {
            self.set_brick(name, leaving.brick.id, BrickStatus::BrickDown)
                .await?;
        }
        let ping = Duration::from_millis(Options::of(&leaving.volume).ping_timeout_ms);
        let out = tokio::time::timeout(ping + OUT_WAIT_MAX, self.wait_out(leaving)).await;
        if let Ok(Standing::IsOut) = out {
            return Ok(());
        }
        self.let_run_again(leaving).await;
        if let Ok(Standing::NoneElseRuns) = out {
            return Err(conflict());
        }
        Err(Refusal(format!(
            "the other replicas of volume {name} did not take over from {}: they may be missing \
             changes, or be unreachable; check 'mortar volume status {name}'",
            leaving.spec
        )))
    }

    /// Polls until the outgoing replica is evicted from its set's epoch (`IsOut`), or no other
    /// replica is left to take over (`NoneElseRuns`).
    async fn wait_out(&self, leaving: &Leaving) -> Standing {
        loop {
            match standing(&self.registry.view(), leaving) {
                Standing::IsNeededNoMore if self.others_have_restarted(leaving).await => {
                    return match standing(&self.registry.view(), leaving) {
                        Standing::IsOut => Standing::IsOut,
                        Standing::IsNeededNoMore | Standing::NoneElseRuns => Standing::NoneElseRuns,
                    };
                }
                Standing::IsNeededNoMore => tokio::time::sleep(START_POLL).await,
                judged => return judged,
            }
        }
    }

    /// Returns whether every other in-sync replica runs in a new incarnation. If so, a concurrent
    /// command has stopped and restarted them, and they are waiting for `leaving`.
    async fn others_have_restarted(&self, leaving: &Leaving) -> bool {
        let view = self.registry.view();
        let epoch = set_of(&view, leaving).and_then(|set| set.epoch.as_ref());
        let in_sync = epoch.iter().flat_map(|epoch| &epoch.in_sync);
        for copy in in_sync.filter(|copy| copy.brick != leaving.brick.id) {
            let brick = leaving.volume.bricks.iter().find(|it| it.id == copy.brick);
            let Some(peer) = brick.and_then(|brick| view.peers.get(&brick.peer)) else {
                return false;
            };
            let states = self.states_of(peer, &leaving.volume.name).await;
            let has_restarted = states.unwrap_or_default().iter().any(|state| {
                state.id == copy.brick
                    && state.incarnation != 0
                    && state.incarnation != copy.incarnation
            });
            if !has_restarted {
                return false;
            }
        }
        true
    }

    async fn wait_ended(&self, leaving: &Leaving) {
        let Some(peer) = &leaving.peer else { return };
        loop {
            let states = self.states_of(peer, &leaving.volume.name).await;
            let runs = states.unwrap_or_default().iter().any(|state| {
                let ends = reason_of(state) == CopyReason::ReasonStopping;
                state.id == leaving.brick.id && (state.online || ends)
            });
            if !runs {
                return;
            }
            tokio::time::sleep(START_POLL).await;
        }
    }

    /// Restarts the outgoing brick if it was running before [`AdminService::put_out`]. A failure is
    /// only logged: the caller's error already reports the registry problem, and `brick start` can
    /// restart the brick later.
    pub(super) async fn let_run_again(&self, leaving: &Leaving) {
        if leaving.brick.status() != BrickStatus::BrickUp {
            return;
        }
        let up = BrickStatus::BrickUp;
        let done = self.set_brick(&leaving.volume.name, leaving.brick.id, up);
        if let Err(refusal) = done.await {
            tracing::info!(brick = %leaving.spec, %refusal, "cannot restart the brick after its removal failed; it remains stopped");
        }
    }

    async fn check_folder(
        &self,
        leaving: &Leaving,
        coming: &Coming,
        force: bool,
    ) -> Result<Option<Limits>, Refusal> {
        let check = coming.request(leaving, PrepareStep::PrepareCheck, force);
        let reply = self.prepare(&coming.peer, check).await;
        reply
            .map(|reply| reply.limits)
            .map_err(|refusal| coming.named(refusal))
    }

    async fn make_folder(
        &self,
        leaving: &Leaving,
        coming: &Coming,
        force: bool,
    ) -> Result<(), Refusal> {
        let make = coming.request(leaving, PrepareStep::PrepareMake, force);
        match self.prepare(&coming.peer, make).await {
            Ok(_) => Ok(()),
            // A host that timed out may still have initialized the directory.
            Err(refusal) => Err(self.take_back(leaving, coming, coming.named(refusal)).await),
        }
    }

    async fn commit(
        &self,
        leaving: &Leaving,
        coming: &Coming,
        limits: Option<Limits>,
        as_command: fn(ReplaceBrick) -> What,
    ) -> Result<(), ProposeError> {
        let name = &leaving.volume.name;
        let with = Brick {
            id: coming.id.0,
            peer: coming.peer.id,
            path: coming.spec.path.clone(),
            status: BrickStatus::BrickUp.into(),
        };
        let command = ReplaceBrick {
            volume: name.clone(),
            brick: leaving.brick.id,
            with: Some(with),
            limits,
        };
        self.propose(as_command(command)).await?;
        tracing::info!(volume = name, old = %leaving.spec, new = %coming.spec, "brick replaced");
        Ok(())
    }

    /// Releases the replacement brick's directory after a failure. Returns `refusal`, extended with
    /// the reason if the release fails too.
    async fn take_back(&self, leaving: &Leaving, coming: &Coming, refusal: Refusal) -> Refusal {
        let undo = coming.request(leaving, PrepareStep::PrepareUndo, false);
        match self.prepare(&coming.peer, undo).await {
            Ok(_) => refusal,
            Err(why) => Refusal(format!(
                "{refusal}; brick directory {} could not be released: {why}",
                coming.spec
            )),
        }
    }

    /// Releases the outgoing brick's directory by removing its `.mortar` metadata; user files are
    /// kept. Retries while the brick is still shutting down. With `force`, the metadata may also
    /// belong to another brick of the volume, as in a copied directory.
    pub(super) async fn give_folder_back(
        &self,
        leaving: &Leaving,
        force: bool,
    ) -> Result<(), Refusal> {
        let Some(peer) = &leaving.peer else {
            return Ok(());
        };
        let request = PrepareBrickRequest {
            volume: leaving.volume.name.clone(),
            volume_id: leaving.id.0.to_vec(),
            brick: leaving.brick.id,
            path: leaving.brick.path.clone(),
            force,
            step: PrepareStep::PrepareUndo.into(),
            set: leaving.volume.set_of(leaving.brick.id),
            ..PrepareBrickRequest::default()
        };
        let began = tokio::time::Instant::now();
        loop {
            match self.prepare(peer, request.clone()).await {
                Err(_) if began.elapsed() < FOLDER_WAIT_MAX && self.is_connected(peer).await => {
                    tokio::time::sleep(START_POLL).await;
                }
                done => return done.map(drop),
            }
        }
    }
}

impl Leaving {
    /// Returns whether moving this brick to a different `host` would put two replicas of its set on
    /// that host.
    fn adds_copy_to(&self, host: &Peer) -> bool {
        let set = self.volume.set_of(self.brick.id);
        let mut others = self.volume.bricks.iter();
        let is_there = |it: &Brick| {
            it.id != self.brick.id && it.peer == host.id && self.volume.set_of(it.id) == set
        };
        self.brick.peer != host.id && others.any(is_there)
    }

    /// Returns the warning for a removed brick whose `.mortar` directory could not be deleted
    /// because of `why`.
    pub fn kept(&self, why: &Refusal) -> String {
        format!(
            "{} is no longer part of the volume, but its .mortar directory could not be removed: \
             {why}",
            self.spec
        )
    }
}

impl Coming {
    fn request(&self, leaving: &Leaving, step: PrepareStep, force: bool) -> PrepareBrickRequest {
        PrepareBrickRequest {
            volume: leaving.volume.name.clone(),
            volume_id: leaving.id.0.to_vec(),
            brick: self.id.0,
            path: self.spec.path.clone(),
            force,
            step: step.into(),
            set: leaving.volume.set_of(leaving.brick.id),
            ..PrepareBrickRequest::default()
        }
    }

    fn named(&self, refusal: Refusal) -> Refusal {
        self.spec.named_in(&refusal)
    }
}

fn is_same(leaving: &Leaving, coming: &Coming) -> bool {
    leaving.brick.peer == coming.peer.id && leaving.brick.path == coming.spec.path
}

fn set_of<'a>(view: &'a View, leaving: &Leaving) -> Option<&'a ReplicaSet> {
    let volume = view.volumes.get(&leaving.volume.name)?;
    volume
        .sets
        .iter()
        .find(|set| set.bricks.contains(&leaving.brick.id))
}
