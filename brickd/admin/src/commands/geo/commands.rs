//! The commands of `volume geo-replication`. They change the registry, and [`super::session`] does
//! the work.

use mortar_admin_common::wall_clock::now_secs;
use mortar_common::Gfid;
use mortar_common::events::{self, Kind};
use mortar_common::ids::random_id;
use mortar_net::{Dialer, EnrollmentToken, GeoToken, Secret, fingerprint_of};
use mortar_proto::control::geo_client::GeoClient;
use mortar_proto::control::volume_geo_request::What;
use mortar_proto::control::{GeoPairRequest, VolumeGeoRequest};
use mortar_proto::data::SnapshotAction::SnapshotList;
use mortar_proto::registry::GeoRole::{
    GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoPromoting, GeoSecondary,
};
use mortar_proto::registry::{
    GeoReport, GeoSession, GeoSettings, GeoState, Round, Volume, VolumeStatus,
};

use super::link::{endpoint, explain};
use super::old_site;
use super::session::adopt;
use crate::commands::job_retries::TICK;
use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::Node;
use brickd_registry::check_primary;

const INTERVAL_SECS_MAX: u64 = 30 * 86_400;
const BYTES_PER_SEC_MIN: u64 = 16 << 10;
/// Each replica set of a new secondary must have this much free space.
const ACCEPT_BYTES_MIN: u64 = 1 << 20;
/// How long `demote` waits for the other site, which was demoted just before, to complete its first
/// transfer.
const FIRST_ROUND_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

fn require(holds: bool, otherwise: impl ToString) -> Result<(), Refusal> {
    holds.then_some(()).ok_or_else(|| Refusal::new(otherwise))
}

fn check_started(volume: &Volume) -> Result<(), Refusal> {
    require(
        volume.status() == VolumeStatus::VolumeStarted,
        format!(
            "Volume {0} is not started: run 'mortar volume start {0}'",
            volume.name
        ),
    )
}

/// Returns whether this volume is the primary of a started, fault-free geo-replication `session`
/// whose other site is being demoted, or was demoted and has not completed a transfer since.
fn awaits_first_round(session: &GeoSession) -> bool {
    session.role() == GeoPrimary
        && [GeoDemoting, GeoDemoted].contains(&session.other_role())
        && session.settings().state() == GeoState::GeoStarted
        && session.link_failure.is_empty()
        && session.report().failure.is_empty()
}

/// Checks, before a geo-replication primary is demoted, that the other site could fetch this
/// volume's last changes. Fails otherwise, because neither site would then accept writes.
fn check_successor(session: &GeoSession) -> Result<(), Refusal> {
    let cure = match session.settings().state() {
        GeoState::GeoStarted => "",
        GeoState::GeoPaused => ": run 'resume'",
        GeoState::GeoCreated | GeoState::GeoStopped => ": run 'start'",
    };
    let failure = session.report().failure;
    let stall = match session.other_role() {
        GeoPrimary | GeoPromoting | GeoOpening => return Ok(()),
        GeoDemoting | GeoDemoted | GeoSecondary if !session.link_failure.is_empty() => {
            session.link_failure.clone()
        }
        // Two demoted volumes would each keep a state that the other lacks.
        GeoDemoting | GeoDemoted
            if failure.is_empty() && !mortar_sys::is_planted("demote-before-first-round") =>
        {
            format!(
                "{} has had no round since its own demotion{cure}",
                session.other()
            )
        }
        GeoDemoting | GeoDemoted | GeoSecondary if failure.is_empty() || cure.is_empty() => failure,
        GeoDemoting | GeoDemoted | GeoSecondary => {
            format!("the last round has failed ({failure}), and the session is not running{cure}")
        }
    };
    require(
        stall.is_empty() || mortar_sys::is_planted("demote-despite-stall"),
        format!(
            "{stall}. Demote the volume once a round has succeeded, or add 'force' to make it \
             read-only although {} cannot take over",
            session.other()
        ),
    )
}

/// Marks the geo-replication `session` as being demoted from primary to secondary. Assigns it a new
/// fence, which blocks writes by mounts, with the number `fence_number`.
fn begin_demotion(session: &mut GeoSession, fence_number: u32) {
    session.set_role(GeoDemoting);
    (session.fence_id, session.fence_number) = (random_id(), fence_number);
    session.report = Some(GeoReport {
        failure: String::new(),
        running: None,
        damage: None,
        ..session.report()
    });
}

impl AdminService {
    pub(in crate::commands) async fn geo_command(
        &self,
        request: VolumeGeoRequest,
    ) -> Result<String, Refusal> {
        let volume = self.current_volume(&request.volume).await?;
        let force = request.force;
        let blank = GeoSession {
            host: request.host,
            volume: request.other,
            ..GeoSession::default()
        };
        endpoint(&blank.host)?;
        let name = &volume.name;
        let known = volume
            .geo_sessions()
            .iter()
            .find(|it| it.other() == blank.other());
        let session = known.ok_or_else(|| {
            Refusal(format!(
                "Geo-replication session between {name} and {} does not exist: see 'mortar \
                 volume geo-replication status'",
                blank.other().escape_debug()
            ))
        });
        let mut message = String::new();
        let (verb, outcome) = match request
            .what
            .ok_or_else(|| Refusal::new("this brickd does not know that command: upgrade it"))?
        {
            What::Accept(_) => (
                "accept",
                self.accept(&volume, known.or(volume.as_secondary()), &blank, force)
                    .await
                    .map(|it| message = it.to_string()),
            ),
            What::Create(token) => (
                "create",
                self.pair(
                    &volume,
                    known,
                    &blank,
                    token.parse().map_err(Refusal::new)?,
                    force,
                )
                .await
                .map(|it| message = it),
            ),
            What::State(state) => {
                let session = session?;
                let resync = match force && state == GeoState::GeoStarted as i32 {
                    true => self
                        .refreshed(name, session)
                        .await?
                        .report()
                        .resync
                        .saturating_add(1),
                    false => 0,
                };
                (
                    "state",
                    self.configure(name, session, &|it| {
                        (it.state, it.resync) = (state, it.resync.max(resync))
                    })
                    .await,
                )
            }
            What::IntervalSecs(secs) => {
                require(
                    secs <= INTERVAL_SECS_MAX,
                    "the interval is too long: give up to 30 days",
                )?;
                (
                    "config",
                    self.configure(name, session?, &|it| it.interval_secs = secs)
                        .await,
                )
            }
            What::BytesPerSec(limit) => {
                require(
                    limit == 0 || limit >= BYTES_PER_SEC_MIN,
                    "the limit is too low: give at least 16KB per second, or 0 for none",
                )?;
                (
                    "config",
                    self.configure(name, session?, &|it| it.bytes_per_sec = limit)
                        .await,
                )
            }
            What::Checkpoint(_) => (
                "checkpoint",
                self.configure(name, session?, &|it| {
                    (it.checkpoint, it.checkpoint_secs) = (random_id(), now_secs())
                })
                .await,
            ),
            What::Delete(_) => (
                "delete",
                self.delete_session(&volume, session?, force).await,
            ),
            What::Demote(_) => ("demote", self.begin_demote(&volume, session?, force).await),
            What::Promote(_) => {
                return self
                    .begin_promote(&volume, session?, force)
                    .await
                    .map(|()| message);
            }
            What::PromoteAsIs(_) => {
                check_started(&volume)?;
                (
                    "promote as-is",
                    self.update_session(name, session?.id, &|it| {
                        if it.role() != GeoPrimary {
                            it.set_role(GeoOpening);
                        }
                        Ok(())
                    })
                    .await
                    .map(drop),
                )
            }
        };
        outcome.map(|()| {
            events::record(
                Kind::Command,
                &format!("volume geo-replication {name} {} {verb}", blank.other()),
            );
            message
        })
    }

    async fn configure(
        &self,
        name: &str,
        session: &GeoSession,
        change: &(dyn Fn(&mut GeoSettings) + Sync),
    ) -> Result<(), Refusal> {
        self.update_session(name, session.id, &|it| {
            let is_sender = it.role() == GeoPrimary
                || (it.role(), it.other_role()) == (GeoDemoted, GeoSecondary);
            require(
                is_sender,
                format!(
                    "volume {name} is the secondary: run this command at {}",
                    it.host
                ),
            )?;
            change(it.settings.get_or_insert_default());
            Ok(())
        })
        .await
        .map(drop)
    }

    async fn check_new_session(&self, volume: &Volume, force: bool) -> Result<(), Refusal> {
        check_started(volume)?;
        require(
            force || self.registry.view().security.is_some(),
            "this pool is not secured, so the data would travel in plaintext: run 'mortar pool \
             secure' in both pools, or add 'force'",
        )?;
        self.check_first_snapshot(&volume.name, force).await
    }

    /// Returns the number for a new fence, which blocks all writers to `volume` except
    /// geo-replication. The number exceeds those of all fences that the replica sets have removed.
    async fn next_fence_number(&self, volume: &Volume) -> Result<u32, Refusal> {
        let lists = self
            .order_for(volume, Default::default(), SnapshotList)
            .await?;
        Ok(lists
            .iter()
            .flat_map(|it| &it.fences)
            .flat_map(|it| &it.lifted)
            .map(|it| it.number)
            .fold(0, u32::max)
            .saturating_add(1))
    }

    /// Fails if a file of `volume` is in a split-brain conflict. Geo-replication could not replace
    /// that file, and a read-only secondary does not allow resolving the conflict.
    async fn check_no_conflict(&self, volume: &Volume) -> Result<(), Refusal> {
        let refusal = self.with_tree(volume, "/", |tree| {
            let found = tree.find_conflict(Node::new(Gfid::ROOT), "/")?;
            Ok(found.map(|path| tree.conflict_message(&path)))
        });
        refusal.await?.map_or(Ok(()), |it| Err(Refusal(it)))
    }

    /// Fails if a replica set of `volume` is too full to receive data as a secondary.
    async fn check_room_to_follow(&self, volume: &Volume) -> Result<(), Refusal> {
        let full = self.with_tree(volume, "/", |tree| {
            for set in tree.layout()?.sets() {
                if tree.free_space(set)?.0.bytes < ACCEPT_BYTES_MIN {
                    return Ok(Some(set.0));
                }
            }
            Ok(None)
        });
        full.await?.map_or(Ok(()), |set| {
            Err(Refusal(format!(
                "replica set {set} is full, so it could receive no round: make room on its disks"
            )))
        })
    }

    /// Checks that the demotion of a geo-replication primary could take its snapshot, by taking and
    /// deleting a similar one. The real demotion blocks all mounts first, and so would notice a
    /// failure too late.
    async fn rehearse_demotion(&self, name: &str, session: &GeoSession) -> Result<(), Refusal> {
        // If this host fails, the next round deletes it: each has a higher run.
        let trial = Round {
            session: session.id,
            content: random_id(),
            run: 0,
            is_copy: false,
            is_incomplete: false,
        };
        let taken = self.take_round(name, trial).await?;
        self.delete_snapshots(name, vec![taken.id]).await.map(drop)
    }

    /// Makes `volume` a geo-replication secondary, and returns a new token with which the primary
    /// pairs with it. `known` is the existing session, if any, whose token is revoked; `blank` is
    /// the template for a new session. `force` accepts a non-empty volume or an already paired
    /// session.
    async fn accept(
        &self,
        volume: &Volume,
        known: Option<&GeoSession>,
        blank: &GeoSession,
        force: bool,
    ) -> Result<GeoToken, Refusal> {
        self.check_new_session(volume, force).await?;
        let name = &volume.name;
        let secret = Secret::generate().map_err(Refusal::new)?;
        let old = known.cloned().unwrap_or(GeoSession {
            id: random_id(),
            ..blank.clone()
        });
        require(
            known.is_none_or(|it| it.role() != GeoPrimary),
            format!(
                "volume {name} is the primary: run 'accept' at {}, or 'demote' here first",
                old.host
            ),
        )?;
        require(
            force || old.site.is_none(),
            format!(
                "volume {name} has a session with {}: add 'force' to revoke its token and get a \
                 new one",
                old.other()
            ),
        )?;
        let mut new = GeoSession {
            token: secret.digest().to_string(),
            site: None,
            host: blank.host.clone(),
            volume: blank.volume.clone(),
            ..old.clone()
        };
        if old.role() == GeoPrimary {
            let is_empty = self
                .with_tree(volume, "/", |it| it.is_empty(Node::new(Gfid::ROOT)))
                .await?;
            require(
                force || is_empty,
                format!(
                    "volume {name} is not empty: use a new volume, or add 'force' to replace its \
                     files and keep them in a snapshot"
                ),
            )?;
            self.check_no_conflict(volume).await?;
            self.check_room_to_follow(volume).await?;
            begin_demotion(&mut new, self.next_fence_number(volume).await?);
        }
        self.swap_session(name, &old, Some(new)).await?;
        let certificate = self
            .own_site(volume)
            .security
            .and_then(|mut it| it.authorities.pop())
            .unwrap_or_default()
            .certificate;
        Ok(GeoToken(EnrollmentToken {
            authority: fingerprint_of(certificate.as_bytes()),
            secret,
        }))
    }

    /// Creates or renews the primary's side of a geo-replication session, by redeeming `token` at
    /// the secondary that `blank` names. Renewing the existing session `known` needs `force`.
    /// Returns a warning if the secondary has lower file system limits, and otherwise an empty
    /// string.
    async fn pair(
        &self,
        volume: &Volume,
        known: Option<&GeoSession>,
        blank: &GeoSession,
        GeoToken(token): GeoToken,
        force: bool,
    ) -> Result<String, Refusal> {
        let name = &volume.name;
        let host = &blank.host;
        let peer = endpoint(&blank.host)?;
        check_primary(volume).map_err(Refusal)?;
        require(
            force || known.is_none(),
            format!(
                "Session between {name} and {} is already created: add 'force' to give it a new \
                 token",
                blank.other()
            ),
        )?;

        self.check_new_session(volume, force).await?;
        let mut trust = None;
        if token.authority != fingerprint_of(b"") {
            let certificate = Dialer::fetch_authority(&peer).await.map_err(|why| {
                Refusal(format!(
                    "{host} gives no CA: check the network, and that it is a secured peer \
                     (the error was: {why})"
                ))
            })?;
            require(
                fingerprint_of(certificate.as_bytes()) == token.authority,
                format!(
                    "the token is not from the pool of {host}: check the host, or run 'accept' \
                     there for a new token"
                ),
            )?;
            trust = Some(certificate.parse().map_err(Refusal::new)?);
        }
        let request = GeoPairRequest {
            volume: blank.volume.clone(),
            secret: token.secret.to_string(),
            from_volume: name.clone(),
            site: Some(self.own_site(volume)),
        };
        let other = GeoClient::new(self.geo_dialer(trust)?.lazy_channel(&peer))
            .pair(request)
            .await
            .map_err(|it| explain(host, &it))?
            .into_inner();
        let other = old_site::check_description(host, other)?;
        if let Some(replaced) = known.filter(|it| it.id != other.session) {
            self.swap_session(
                name,
                &self.current_session(name, replaced.id).await?.1,
                None,
            )
            .await?;
        }
        // The first copy compares everything. To replace an earlier copy takes `start force`: this
        // volume may be a blank one.
        let report = other.report.clone().unwrap_or_default();
        let settings = Some(GeoSettings {
            resync: report.resync.saturating_add((report.content == 0).into()),
            ..GeoSettings::default()
        });
        let old = self
            .current_volume(name)
            .await?
            .geo_session(other.session)
            .cloned()
            .unwrap_or(GeoSession {
                id: other.session,
                settings,
                ..blank.clone()
            });
        let mut new = GeoSession {
            site: other.site.clone(),
            host: host.clone(),
            token: String::new(),
            ..old.clone()
        };
        let warning = super::limits::warning(
            volume.limits.unwrap_or_default(),
            other.limits.unwrap_or_default(),
        );
        adopt(&mut new, &Ok(other));
        self.swap_session(name, &old, Some(new)).await?;
        Ok(warning)
    }

    async fn delete_session(
        &self,
        volume: &Volume,
        session: &GeoSession,
        force: bool,
    ) -> Result<(), Refusal> {
        let is_stopped =
            [GeoState::GeoCreated, GeoState::GeoStopped].contains(&session.settings().state());
        require(
            session.role() == GeoPrimary,
            format!(
                "volume {} is the secondary: promote it first, or delete the volume",
                volume.name
            ),
        )?;
        require(
            force || is_stopped,
            "the session is still active: run 'stop' first",
        )?;
        Ok(self.swap_session(&volume.name, session, None).await?)
    }

    /// Queries the other site of the geo-replication `session` for its state, and stores the reply
    /// or the failure in the registry. Returns the updated session of the volume `name`.
    async fn refreshed(&self, name: &str, session: &GeoSession) -> Result<GeoSession, Refusal> {
        let other = async { self.link(name, session)?.describe().await }.await;
        self.update_session(name, session.id, &|it| {
            adopt(it, &other);
            Ok(())
        })
        .await
    }

    /// Starts to demote `volume` from geo-replication primary to secondary. Without `force`, fails
    /// unless the other site can take over as the primary.
    async fn begin_demote(
        &self,
        volume: &Volume,
        session: &GeoSession,
        force: bool,
    ) -> Result<(), Refusal> {
        check_started(volume)?;
        let mut session = self.refreshed(&volume.name, session).await?;
        let deadline = mortar_sys::now() + FIRST_ROUND_TIMEOUT;
        while !force && awaits_first_round(&session) && mortar_sys::now() < deadline {
            tokio::time::sleep(TICK).await;
            session = self.refreshed(&volume.name, &session).await?;
        }
        let number = self.next_fence_number(volume).await?;
        require(
            session.report().content != 0 || session.other_role() == GeoPrimary,
            "the first copy is incomplete: wait until 'status' shows when the secondary was last \
             synced",
        )?;
        if session.role() == GeoPrimary {
            if !force {
                check_successor(&session)?;
            }
            self.check_no_conflict(volume).await?;
            self.rehearse_demotion(&volume.name, &session).await?;
        }
        self.update_session(&volume.name, session.id, &|it| match it.role() {
            GeoPrimary => {
                begin_demotion(it, number);
                Ok(())
            }
            GeoDemoting | GeoDemoted | GeoSecondary => Ok(()),
            // Nothing has been written, so the rounds simply go on.
            GeoPromoting => {
                it.set_role(GeoSecondary);
                Ok(())
            }
            GeoOpening => Err(Refusal::new(
                "the promotion is ending: run the command again",
            )),
        })
        .await
        .map(drop)
    }

    /// Starts to promote `volume` from geo-replication secondary to primary. Without `force`, fails
    /// unless the other site has been demoted, and does nothing while that site's last changes are
    /// still being copied.
    async fn begin_promote(
        &self,
        volume: &Volume,
        session: &GeoSession,
        force: bool,
    ) -> Result<(), Refusal> {
        check_started(volume)?;
        let next = match session.role() {
            GeoDemoted | GeoSecondary => GeoPromoting,
            // The volume still has its own files, so there is nothing to undo.
            GeoDemoting if force => GeoOpening,
            GeoDemoting if !session.report().failure.is_empty() => {
                return Err(Refusal(format!(
                    "the demotion is stalled ({}): add 'force' to take it back",
                    session.report().failure
                )));
            }
            GeoDemoting | GeoPromoting | GeoOpening | GeoPrimary => return Ok(()),
        };
        let has_copy = session.report().content != 0
            || volume
                .shown_round()
                .and_then(|it| it.round)
                .is_some_and(|it| it.is_copy);
        require(
            has_copy || session.role() != GeoSecondary && force,
            "the first copy is incomplete: wait for it, or run 'promote as-is' to use the files \
             that have arrived",
        )?;
        if !force {
            let now = self.refreshed(&volume.name, session).await?;
            require(
                now.link_failure.is_empty(),
                format!(
                    "{}; if the primary is lost, add 'force' to go on without its last changes",
                    now.link_failure
                ),
            )?;
            match (now.role(), now.other_role()) {
                (_, GeoPrimary | GeoPromoting | GeoOpening) => {
                    return Err(Refusal(format!(
                        "{} is still the primary: run 'demote' there first, or add 'force' for a \
                         drill",
                        now.other()
                    )));
                }
                (GeoSecondary, GeoDemoted) if now.other_final != now.report().content => {
                    return Ok(());
                }
                (_, GeoDemoting) => return Ok(()),
                (own, other) if own == other => {
                    return Err(Refusal::new(
                        "each site has a state that the other lacks: run 'promote force' at the \
                         one whose data you want, and the other then follows it",
                    ));
                }
                (_, GeoDemoted | GeoSecondary) => {}
            }
            if let Some(damage) = now.report().damage {
                return Err(Refusal(format!(
                    "{} cannot read {damage}: bring its bricks online and wait for a round, or \
                     add 'force' to go on with the older copies",
                    now.other()
                )));
            }
        }
        self.update_session(&volume.name, session.id, &|it| {
            if it.role == session.role {
                it.set_role(next);
                it.report = Some(GeoReport {
                    failure: String::new(),
                    running: None,
                    ..it.report()
                });
            }
            Ok(())
        })
        .await
        .map(drop)
    }
}
