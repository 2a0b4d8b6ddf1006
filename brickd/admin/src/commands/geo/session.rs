//! Runs one site's half of a geo-replication session: watches the other site, and begins attempts when they are due.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mortar_proto::control::GeoDescription;
use mortar_proto::registry::GeoRole::{
    GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoPromoting, GeoSecondary,
};
use mortar_proto::registry::{GeoRole, GeoSession, GeoSettings, GeoState, Volume};
use mortar_sys::now_ms;

use super::attempt::Attempt;
use crate::commands::job_retries::{Retries, TICK, log_failure};
use crate::commands::{AdminService, Refusal};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Updates the geo-replication `session` with `other`, the result of querying the other site:
/// either that site's role and state, or the error of the query.
pub(super) fn adopt(session: &mut GeoSession, other: &Result<GeoDescription, Refusal>) {
    let other = match other {
        Ok(other) => other,
        // The details differ from call to call.
        Err(why) if why.0.split('(').next() == session.link_failure.split('(').next() => return,
        Err(why) => return session.link_failure.clone_from(&why.0),
    };
    session.other_role = other.role;
    session.other_final = other.final_content;
    session.link_failure.clear();
    session.token.clear();
    if let (Some(known), Some(site)) = (&mut session.site, &other.site)
        && known.security.is_some() == site.security.is_some()
    {
        known.clone_from(site);
    }
    match (session.role(), other.role()) {
        (GeoPrimary, GeoPrimary) => {}
        (_, GeoPrimary) | (GeoSecondary, GeoDemoted) => session.settings = other.settings,
        (GeoPrimary, _) | (GeoDemoted, GeoSecondary) => session.report.clone_from(&other.report),
        (_, _) => {}
    }
}

/// Returns whether a geo-replication secondary must begin a new transfer (round), if its last
/// transfer began `idle` ago.
fn is_round_due(session: &GeoSession, idle: Duration) -> bool {
    let settings = session.settings();
    let report = session.report();
    session.link_failure.is_empty()
        && match (session.role(), session.other_role()) {
            (GeoDemoted | GeoSecondary, GeoPrimary) => {
                settings.state() == GeoState::GeoStarted
                    && (idle >= settings.interval()
                        || settings.checkpoint != report.checkpoint && report.damage.is_none()
                        || settings.resync > report.resync)
            }
            (GeoSecondary, GeoDemoted) => {
                session.other_final != report.content
                    || report.damage.is_some() && idle >= settings.interval()
            }
            (_, _) => false,
        }
}

/// The state of a session on which its next attempt depends. A change ends the pause after a failure.
#[derive(Clone, Copy, PartialEq)]
struct Situation {
    role: GeoRole,
    other_role: GeoRole,
    settings: Option<GeoSettings>,
    layout_version: u64,
}

impl Situation {
    fn of(volume: &Volume, session: &GeoSession) -> Self {
        Situation {
            role: session.role(),
            other_role: session.other_role(),
            settings: session.settings,
            layout_version: volume.layout_version,
        }
    }
}

impl AdminService {
    /// Calls `read` with the volume `name` and its geo-replication session `id`. Returns `None` if the session
    /// is gone, or another host is responsible for it.
    pub(super) fn with_own_session<T>(
        &self,
        name: &str,
        id: u64,
        read: impl FnOnce(&Volume, &GeoSession) -> T,
    ) -> Option<T> {
        let view = self.registry.view();
        let volume = view
            .volumes
            .get(name)
            .filter(|it| it.job_peer() == Some(self.registry.local().id))?;
        Some(read(volume, volume.geo_session(id)?))
    }

    /// Runs this site's half of the geo-replication session `id` in the volume `name`, until this host is no
    /// longer responsible for it.
    pub(in crate::commands) async fn run_session(
        &self,
        name: &str,
        id: u64,
        retries: &mut Retries,
    ) {
        // What the registry knows of the other site may predate an upgrade of this one.
        let is_usable = AtomicBool::new(false);
        futures::future::select(
            Box::pin(self.watch_other_site(name, id, &is_usable)),
            Box::pin(self.run_attempts(name, id, &is_usable, retries)),
        )
        .await;
    }

    /// Polls the other site of the geo-replication session `id` of the volume `name`, and stores
    /// that site's state in the registry. `is_usable` tells whether the last query has succeeded.
    /// Never returns.
    async fn watch_other_site(&self, name: &str, id: u64, is_usable: &AtomicBool) {
        let address = |it: &GeoSession| {
            (
                it.host.clone(),
                it.site.clone(),
                self.peers.dialer().is_plaintext(),
            )
        };
        let mut cached = None;
        loop {
            if let Some(session) = self.with_own_session(name, id, |_, it| it.clone()) {
                cached.take_if(|it: &mut (_, _)| it.0 != address(&session));
                let other = match &cached
                    .get_or_insert_with(|| (address(&session), self.link(name, &session)))
                    .1
                {
                    Ok(link) => link.describe().await,
                    Err(why) => Err(why.clone()),
                };
                let mut next = session.clone();
                adopt(&mut next, &other);
                if next != session {
                    // The next call repeats it.
                    let _ = self
                        .update_session(name, id, &|it| {
                            if (it.role, &it.site) == (session.role, &session.site) {
                                adopt(it, &other);
                            }
                            Ok(())
                        })
                        .await;
                }
                is_usable.store(other.is_ok(), Relaxed);
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Runs an attempt whenever the geo-replication session `id` of the volume `name` has work,
    /// such as a transfer or a role change. Backs off with `retries` after a failure. Returns once
    /// this host is no longer responsible for the session. A transfer begins only while the other
    /// site `is_usable`.
    async fn run_attempts(
        &self,
        name: &str,
        id: u64,
        is_usable: &AtomicBool,
        retries: &mut Retries,
    ) {
        let mut round_began_ms: Option<u64> = None;
        let mut fenced_layout = None;
        loop {
            let idle = round_began_ms.map_or(Duration::MAX, |began_ms| {
                Duration::from_millis(now_ms() - began_ms)
            });
            let read = |volume: &Volume, session: &GeoSession| {
                let is_due = is_usable.load(Relaxed) && is_round_due(session, idle);
                (Situation::of(volume, session), is_due)
            };
            let Some((situation, is_due)) = self.with_own_session(name, id, read) else {
                return;
            };
            let has_work = match situation.role {
                GeoPrimary => false,
                GeoDemoting | GeoPromoting | GeoOpening => true,
                // An added replica set needs the fence, and a registry that was rolled back must find it lifted.
                GeoDemoted | GeoSecondary => {
                    is_due || fenced_layout != Some(situation.layout_version)
                }
            };
            if has_work {
                let began_ms = now_ms();
                if let Err(why) = Attempt::run(self, name, id, is_due).await {
                    log_failure(name, "geo-replication", why);
                    round_began_ms = None;
                    let current = || self.with_own_session(name, id, Situation::of);
                    retries.pause(|| current() == Some(situation)).await;
                    continue;
                }
                retries.reset();
                fenced_layout = Some(situation.layout_version);
                if is_due {
                    round_began_ms = Some(began_ms);
                } else if situation.role != GeoSecondary {
                    round_began_ms = None;
                }
            }
            tokio::time::sleep(TICK).await;
        }
    }
}
