//! One attempt at the work of a geo-replication secondary: a demotion, a round (the copy of one snapshot of
//! the primary) or a promotion. Any host can repeat each.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | Each attempt has a new run, which the fences and the registry check. | A stalled host writes into a later round, or takes its snapshot in the middle of one. |
//! | A fence that any replica set has lifted ends the role. | A registry that was rolled back erases the writes since a promotion. |
//! | A round counts only if no set has changed its epoch until the sync. | A power loss drops writes, and no later round repeats them. |

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::{Either, select};
use mortar_admin_common::geo_status;
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::events::{self, Kind};
use mortar_common::ids::random_id;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{GeoOffer, GeoOfferRequest};
use mortar_proto::data::FolderList;
use mortar_proto::data::SnapshotAction::{
    self, SnapshotEvict, SnapshotFence, SnapshotLift, SnapshotList,
};
use mortar_proto::registry::GeoRole::{
    self, GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoPromoting, GeoSecondary,
};
use mortar_proto::registry::{
    self, Damage, GeoCost, GeoReport, GeoSession, GeoState, Snapshot, Volume,
};
use mortar_sys::{is_planted, now_ms};
use prost::Message;

use super::expiry::{self, is_unnamed};
use super::link::{self, Link};
use crate::commands::job_retries::TICK;
use crate::commands::snapshots::explain;
use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::round::{Base, Progress, Purpose, Round, Suspects, suspects_of};
use brickd_jobs::volume_tree::snapshot::SnapshotTree;
use brickd_jobs::volume_tree::{Node, Tree};

const REPORT_TICKS: u32 = 12;

pub(super) struct Attempt<'a> {
    admin: &'a AdminService,
    name: &'a str,
    /// As at the start of the attempt.
    session: GeoSession,
    progress: Arc<Progress>,
    began_ms: u64,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.progress.is_cancelled.store(true, Relaxed);
    }
}

fn superseded() -> Refusal {
    Refusal::new("the volume has changed its role, or another host has taken over")
}

impl Attempt<'_> {
    /// Runs one attempt of the geo-replication session `id`: blocks other writers to the volume
    /// `name`, and does the work that the volume's role (such as secondary) requires.
    /// `is_round_due` says whether a secondary must begin a new transfer. Records any failure in
    /// the registry.
    pub async fn run(
        admin: &AdminService,
        name: &str,
        id: u64,
        is_round_due: bool,
    ) -> Result<(), Refusal> {
        let session = admin.current_session(name, id).await?.1;
        let mut attempt = Attempt {
            admin,
            name,
            session,
            progress: Arc::default(),
            began_ms: now_ms(),
        };
        let outcome = attempt.advance(is_round_due).await;
        let failure = outcome
            .clone()
            .err()
            .filter(|_| attempt.is_wanted())
            .map(|it| it.0)
            .unwrap_or_default();
        // Without a quorum, or after a takeover, there is nothing to report.
        let _ = attempt.report(&failure, None).await;
        outcome
    }

    async fn advance(&mut self, is_round_due: bool) -> Result<(), Refusal> {
        if self.session.role() == GeoPrimary {
            return Ok(());
        }
        let all = Vec::from_iter(
            self.order(SnapshotList)
                .await?
                .into_iter()
                .flat_map(|it| it.fences),
        );
        if self.session.role() == GeoOpening
            || all.iter().any(|it| it.has_lifted(&self.session.fence()))
        {
            return self.open().await;
        }
        let run = all
            .iter()
            .flat_map(|it| &it.raised)
            .filter(|it| it.id == self.session.fence_id)
            .map(|it| it.run)
            .fold(self.session.run, u32::max);
        self.session = self.update(&|it| it.run = run.saturating_add(1)).await?;
        self.order(SnapshotFence).await?;
        // This finds damage, and the rounds that the registry has lost.
        let pending = Vec::from_iter(
            self.admin
                .volume(self.name)?
                .all_snapshots()
                .iter()
                .filter(|it| it.round.is_some_and(|it| it.run < self.session.run))
                .map(|it| it.id),
        );
        self.admin.reconcile_snapshots(self.name, &pending).await?;
        let volume = self.admin.current_volume(self.name).await?;
        let work = async {
            match self.session.role() {
                GeoDemoting => self.demote(&volume).await,
                GeoPromoting => self.promote(&volume).await,
                GeoDemoted | GeoSecondary if is_round_due => self.pull(&volume).await,
                GeoDemoted | GeoSecondary | GeoOpening | GeoPrimary => Ok(()),
            }
        };
        match select(Box::pin(work), pin!(self.supervise())).await {
            Either::Left((outcome, _)) => outcome,
            // A round that no longer needs the other site completes.
            Either::Right(((), work)) => work.await,
        }
    }

    fn is_wanted(&self) -> bool {
        self.admin
            .with_own_session(self.name, self.session.id, |_, now| {
                now.run <= self.session.run
                    && match self.session.role() {
                        GeoDemoted | GeoSecondary => {
                            [GeoDemoted, GeoSecondary].contains(&now.role())
                                && now.site.is_some()
                                && (now.other_role() != GeoPrimary
                                    || now.settings().state() != GeoState::GeoStopped)
                        }
                        GeoDemoting | GeoPromoting | GeoOpening | GeoPrimary => {
                            now.role == self.session.role
                        }
                    }
            })
            == Some(true)
    }

    /// Periodically reports the progress of this geo-replication attempt. Once the attempt is no
    /// longer wanted, cancels its work and returns.
    async fn supervise(&self) {
        for tick in (1..=REPORT_TICKS).cycle().take_while(|_| self.is_wanted()) {
            if tick == REPORT_TICKS {
                let (delay, cost) = (self.progress.delay.lock().clone(), self.cost());
                // The work needs no quorum.
                let _ = self.report(&delay.unwrap_or_default(), Some(cost)).await;
            }
            tokio::time::sleep(TICK).await;
        }
        self.progress.is_cancelled.store(true, Relaxed);
    }

    /// Returns what this attempt has done so far.
    fn cost(&self) -> GeoCost {
        GeoCost {
            millis: now_ms() - self.began_ms,
            ..*self.progress.cost.lock()
        }
    }

    async fn update(
        &self,
        change: &(dyn Fn(&mut GeoSession) + Sync),
    ) -> Result<GeoSession, Refusal> {
        self.admin
            .update_session(self.name, self.session.id, &|it| {
                (it.fence() == self.session.fence())
                    .then(|| change(it))
                    .ok_or_else(superseded)
            })
            .await
    }

    async fn report(&self, failure: &str, running: Option<GeoCost>) -> Result<GeoSession, Refusal> {
        self.update(&|it| {
            let damage = it.report().damage.filter(|_| it.role() == GeoSecondary);
            it.report = Some(GeoReport {
                failure: match (failure, damage) {
                    ("", Some(damage)) => geo_status::outdated_files(&damage),
                    (failure, _) => failure.to_owned(),
                },
                running,
                ..it.report()
            })
        })
        .await
    }

    /// Sets this site's role in the geo-replication session to `role`. Fails if a command has
    /// changed the role since this attempt began.
    async fn enter(&self, role: GeoRole) -> Result<(), Refusal> {
        let session = self
            .update(&|it| {
                if it.role == self.session.role {
                    if (it.role(), role) == (GeoDemoted, GeoSecondary) {
                        // The volume shows its own last state until the first round ends.
                        it.report.get_or_insert_default().synced_secs = 0;
                    }
                    it.set_role(role)
                }
            })
            .await?;
        (session.role() == role)
            .then_some(())
            .ok_or_else(superseded)
    }

    async fn order(&self, action: SnapshotAction) -> Result<Vec<FolderList>, Refusal> {
        self.admin
            .order_for(
                &self.admin.current_volume(self.name).await?,
                self.session.fence(),
                action,
            )
            .await
    }

    /// Takes the snapshot that ends a geo-replication transfer or a demotion to secondary. After a
    /// transfer, `copy_of` has the content id of the primary's snapshot, and the damaged files that
    /// the copy lacks. For a demotion it is `None`.
    async fn take_round(
        &self,
        copy_of: Option<(u64, Option<&Damage>)>,
    ) -> Result<Snapshot, Refusal> {
        self.admin
            .take_round(
                self.name,
                registry::Round {
                    session: self.session.id,
                    content: copy_of.map_or_else(random_id, |it| it.0),
                    run: self.session.run,
                    is_copy: copy_of.is_some(),
                    is_incomplete: copy_of.is_some_and(|it| it.1.is_some()),
                },
            )
            .await
    }

    /// Preserves `round`, an internal geo-replication snapshot, as a regular snapshot called
    /// `name`. Does nothing if that name is taken. The new snapshot is described as the state
    /// before `event`.
    async fn keep(
        &self,
        volume: &Volume,
        round: &Snapshot,
        name: String,
        event: &str,
    ) -> Result<(), Refusal> {
        if volume.ready_snapshots().any(|it| it.name == name) {
            return Ok(());
        }
        let wanted = Snapshot {
            name,

            is_claimed: true,
            description: format!("the state before {event} {}", self.session.other()),
            ..Snapshot::default()
        };
        self.admin
            .add_alias(self.name, round, &wanted)
            .await
            .map(drop)
    }

    async fn demote(&self, volume: &Volume) -> Result<(), Refusal> {
        // The buffered writes of a session would pass the fence.
        self.order(SnapshotEvict).await?;
        let last = self.take_round(None).await?;
        if !self
            .admin
            .with_tree(volume, "/", |it| it.is_empty(Node::new(Gfid::ROOT)))
            .await?
        {
            self.keep(
                volume,
                &last,
                self.session.safety_name(),
                "it became a secondary of",
            )
            .await?;
        }
        self.enter(GeoDemoted).await
    }

    /// Prepares the promotion of a geo-replication secondary: reverts the files of `volume` to the
    /// last complete copy of the primary. Fails if that copy is missing or damaged.
    async fn promote(&self, volume: &Volume) -> Result<(), Refusal> {
        let last = volume.shown_round().filter(|it| it.damaged_sets.is_empty());
        let last = last.ok_or_else(|| {
            Refusal::new(
                "the last round is damaged: run 'promote as-is' to use the files as they are",
            )
        })?;
        let tree = SnapshotTree::new(self.tree(volume), last);
        let base = Base {
            tree: tree.clone(),
            changed: Default::default(),
        };
        let undone = self.copy(volume, tree, Some((base, last.clone())), Suspects::new());
        if let Some(found) = undone.await? {
            self.update(&|it| {
                let report = it.report.get_or_insert_default();
                report.damage.get_or_insert_default().include(&found);
            })
            .await?;
        }
        self.enter(GeoOpening).await
    }

    async fn open(&self) -> Result<(), Refusal> {
        let (volume, session) = (self.admin.volume(self.name)?, &self.session);
        let is_planned =
            session.other_role() == GeoDemoted && session.other_final == session.report().content;
        if let Some(last) = volume
            .shown_round()
            .filter(|it| !is_planned && it.round.is_some_and(|it| it.is_copy))
        {
            // The primary may be lost during a drill. The limit on snapshots must not stop a promotion.
            let _ = self
                .keep(
                    &volume,
                    last,
                    format!("before-promote-{:08x}", last.id as u32),
                    "it ceased to follow",
                )
                .await;
        }
        self.order(SnapshotLift).await?;
        self.enter(GeoPrimary).await?;
        events::record(
            Kind::Command,
            &format!(
                "{} is promoted, and no longer follows {}",
                self.name,
                self.session.other()
            ),
        );
        Ok(())
    }

    fn tree(&self, volume: &Volume) -> Tree {
        self.admin.tree(volume).behind(&self.session.fence())
    }

    async fn copy(
        &self,
        volume: &Volume,
        source: SnapshotTree,
        base: Option<(Base, Snapshot)>,
        suspects: Suspects,
    ) -> Result<Option<Damage>, Refusal> {
        let epochs =
            |lists: Vec<FolderList>| Vec::from_iter(lists.iter().map(|it| (it.set, it.epoch)));
        let (before, target) = (epochs(self.order(SnapshotList).await?), self.tree(volume));
        let purpose = if self.session.role() == GeoPromoting {
            Purpose::Undo
        } else {
            Purpose::Follow
        };
        let round = Round {
            purpose,
            source,
            target: target.clone(),
            shown: volume
                .shown_round()
                .map(|it| SnapshotTree::new(target.clone(), it)),
            suspects,
            progress: self.progress.clone(),
        };
        let outcome = self
            .admin
            .with_tree(volume, "/", move |_| Ok(round.run(base)))
            .await?;
        self.progress.cost.lock().operations += target.operations();
        if outcome == Err(FsError::NoSpace) && !is_planted("keep-old-rounds-when-full") {
            self.make_room().await?;
        }
        let damage = outcome.map_err(|error| self.explain_round(volume, error))?;
        let after = epochs(self.order(SnapshotList).await?);
        if after != before && !is_planted("trust-round-across-epochs") {
            return Err(Refusal::new(
                "a replica set of the secondary has changed: wait while the round is compared again",
            ));
        }
        Ok(damage)
    }

    /// Returns the objects of this geo-replication secondary that may differ from the primary's
    /// although neither site has changed them since the snapshot `base`. These are damaged objects,
    /// and those that the transfer of `base` left out. Returns `None` if that list is not fully
    /// known, so that every object may differ.
    async fn suspects(&self, base: &Snapshot) -> Result<Option<Suspects>, Refusal> {
        let lists = self.order(SnapshotList).await?.into_iter();
        let mut suspects =
            Suspects::from_iter(lists.flat_map(|it| it.damaged).map(|it| (it, None)));
        if base.is_incomplete_round() && !is_planted("forget-spared-files") {
            let known = self.session.report().damage;
            let Some(damage) = known.filter(|it| it.round == base.id && !it.is_abridged) else {
                return Ok(None);
            };
            suspects.extend(suspects_of(&damage));
        }
        Ok(Some(suspects))
    }

    fn explain_round(&self, volume: &Volume, error: FsError) -> Refusal {
        let (name, known) = (self.name, self.progress.failure.lock().take());
        Refusal(known.unwrap_or_else(|| match error {
            FsError::NoSpace if volume.shown_round().and_then(|it| it.round).is_some_and(|it| !it.is_copy) => format!(
                "the secondary is full of its own last state: add bricks to {name} there and rebalance, or run 'promote force' there, remove files, 'demote' again, and delete the snapshots that keep those files"
            ),
            FsError::NoSpace => format!(
                "the secondary is full, and frees its old rounds: if that is not enough, add bricks to {name} there and rebalance{}",
                volume.ready_snapshots().next().map_or("", |_| ", or delete its snapshots")
            ),
            FsError::Stale | FsError::NotFound | FsError::Exists => {
                "a round was disturbed: wait for the next one".to_owned()
            }
            FsError::TooManyLinks => {
                "the round changes too many entries: undo a part of the changes on the primary, and make them over several rounds".to_owned()
            }
            error => format!("on the secondary, {}", explain(name, error)),
        }))
    }

    async fn fetch_offer(&self, link: &Link, bases: Vec<u64>) -> Result<GeoOffer, Refusal> {
        let request = &GeoOfferRequest {
            call: Some(link.call.clone()),
            run: self.session.run,
            role: self.session.role,
            bases,
            report: self.session.report.clone(),
            resyncs_after_round: true,
        };
        let offer = async {
            link.send(&|mut it| Box::pin(async move { it.offer(request.clone()).await }))
                .await
        };
        let Either::Left((offer, _)) =
            select(pin!(offer), pin!(link::cancellation(&self.progress))).await
        else {
            return Err(superseded());
        };
        offer
            .inspect(|it| self.progress.count_request(it.encoded_len(), it.operations))
            .map_err(|it| link::explain(&self.session.host, &it))
    }

    /// Deletes the geo-replication snapshots that `volume` has taken as a primary since `base`, the
    /// content id of the last snapshot that both sites have. The other site has none of the later
    /// snapshots, and they may retain files that were removed to free space.
    async fn delete_unused_rounds(&self, volume: &Volume, base: u64) -> Result<(), Refusal> {
        let newer = volume
            .rounds(self.session.id)
            .skip_while(|it| it.content() != base);
        let unused = newer.filter(|it| {
            it.content() != base
                && it.round.is_some_and(|it| !it.is_copy)
                && Some(*it) != volume.shown_round()
                && is_unnamed(volume, it)
        });
        match Vec::from_iter(unused.map(|it| it.id)) {
            ids if ids.is_empty() || is_planted("keep-unused-rounds") => Ok(()),
            ids => self.admin.delete_snapshots(self.name, ids).await.map(drop),
        }
    }

    /// Preserves the round `shown` before a full comparison. Returns the name of that snapshot.
    async fn keep_before_resync(
        &self,
        volume: &Volume,
        shown: &Snapshot,
    ) -> Result<String, Refusal> {
        let name = format!("before-resync-{:08x}", shown.id as u32);
        self.keep(volume, shown, name.clone(), "a full comparison with")
            .await?;
        Ok(name)
    }

    /// Compares everything with `source`, of which the last round is a copy. That round is preserved
    /// only if something differs, because playbooks ask for this at every run. Returns the damaged
    /// files that the copy lacks.
    async fn compare_all(&self, source: SnapshotTree) -> Result<Option<Damage>, Refusal> {
        let volume = self.admin.current_volume(self.name).await?;
        let shown = volume.shown_round().ok_or_else(superseded)?.clone();
        let kept = self.keep_before_resync(&volume, &shown).await?;
        let mut damage = self.copy(&volume, source, None, Suspects::new()).await?;
        let content = shown.content();
        let is_equal = self
            .admin
            .with_tree(&volume, "/", move |it| it.is_unchanged_since(&shown));
        if is_equal.await? && damage.is_none() {
            let volume = self.admin.current_volume(self.name).await?;
            let needless = volume
                .ready_snapshots()
                .filter(|it| it.name == kept && !it.is_held);
            self.admin
                .delete_snapshots(self.name, needless.map(|it| it.id).collect())
                .await?;
            return Ok(None);
        }
        let copy = self.take_round(Some((content, damage.as_ref()))).await?;
        damage.iter_mut().for_each(|it| it.round = copy.id);
        Ok(damage)
    }

    /// Deletes the rounds that this secondary only keeps for their readers. A full disk needs their
    /// space.
    async fn make_room(&self) -> Result<(), Refusal> {
        let volume = self.admin.current_volume(self.name).await?;
        let ids = expiry::superseded(&volume, self.session.id).map(|it| it.id);
        self.admin
            .delete_snapshots(self.name, ids.collect())
            .await
            .map(drop)
    }

    async fn pull(&self, volume: &Volume) -> Result<(), Refusal> {
        let (link, shown) = (
            Arc::new(self.admin.link(self.name, &self.session)?),
            volume.shown_round().ok_or_else(superseded)?,
        );
        // A primary that lacks the newest copy has gone back in time.
        let is_copy = shown.round.is_some_and(|it| it.is_copy);
        let accepts_older = !is_copy || is_planted("accept-older-base");
        let bases = Vec::from_iter(
            volume
                .rounds(self.session.id)
                .filter(|it| it.damaged_sets.is_empty() && (accepts_older || *it == shown)),
        );
        let offer = self
            .fetch_offer(&link, Vec::from_iter(bases.iter().map(|it| it.content())))
            .await?;
        let (wanted, settings) = (
            offer.wanted.ok_or_else(superseded)?,
            offer.settings.unwrap_or_default(),
        );
        self.enter(GeoSecondary).await?;
        if let Some(base) = &offer.base {
            self.delete_unused_rounds(volume, base.content()).await?;
        }
        let own = shown.clone();
        let own_base = offer
            .base
            .as_ref()
            .and_then(|theirs| bases.iter().rfind(|it| it.content() == theirs.content()));
        let suspects = match own_base {
            Some(base) => self.suspects(base).await?,
            None => None,
        };
        let mut damage = None;
        let is_idle = suspects.as_ref().is_some_and(Suspects::is_empty)
            && wanted.content() == shown.content()
            && self
                .admin
                .with_tree(volume, "/", move |it| it.is_unchanged_since(&own))
                .await?;
        let is_resync_due = settings.resync > self.session.report().resync;
        let has_compared_all = suspects.is_none();
        let source = || link.tree(&wanted, &self.progress);
        self.progress.cost.lock().total_bytes = offer.total_bytes;
        if !is_idle {
            if is_copy && is_resync_due && has_compared_all {
                self.keep_before_resync(volume, shown).await?;
            }
            let base = offer
                .base
                .filter(|_| suspects.is_some())
                .and_then(|theirs| {
                    let changed = offer
                        .changed
                        .into_iter()
                        .filter_map(|it| Some((it.gfid?, it.home)))
                        .collect();
                    Some((
                        Base {
                            tree: link.tree(&theirs, &self.progress),
                            changed,
                        },
                        (*own_base?).clone(),
                    ))
                });
            damage = self
                .copy(volume, source(), base, suspects.unwrap_or_default())
                .await?;
            let copy = self
                .take_round(Some((wanted.content(), damage.as_ref())))
                .await?;
            damage.iter_mut().for_each(|it| it.round = copy.id);
        }
        if is_resync_due && !has_compared_all {
            damage = self.compare_all(source()).await?.or(damage);
        }
        let cost = self.cost();
        self.update(&|it| {
            let old = it.report();
            // A checkpoint promises all data.
            let checkpoint = damage
                .as_ref()
                .map_or(settings.checkpoint, |_| old.checkpoint);
            it.quotas.clone_from(&offer.quotas);
            it.settings = Some(settings)
                .filter(|_| it.settings == self.session.settings)
                .or(it.settings);
            it.report = Some(GeoReport {
                content: wanted.content(),
                synced_secs: offer.secs,
                checkpoint,
                checkpoint_secs: if old.checkpoint == checkpoint {
                    old.checkpoint_secs
                } else {
                    now_secs()
                },
                resync: settings.resync.max(old.resync),
                last: if is_idle { old.last } else { Some(cost) },
                failure: damage
                    .as_ref()
                    .map(geo_status::outdated_files)
                    .unwrap_or_default(),
                damage: damage.clone(),
                running: None,
            });
        })
        .await
        .map(drop)
    }
}
