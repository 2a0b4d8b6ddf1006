//! Runs one site's half of a session: watches the other site, and begins attempts when they are due.

use std::time::Duration;

use mortar_proto::control::GeoDescription;
use mortar_proto::registry::GeoRole::{
    GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoPromoting, GeoSecondary,
};
use mortar_proto::registry::{GeoSession, GeoState, Volume};
use mortar_sys::now_ms;

use super::attempt::Attempt;
use crate::commands::quota::jobs::responsible_peer;
use crate::commands::{AdminService, Refusal};

pub(super) const TICK: Duration = Duration::from_millis(250);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt doubles between these bounds.
const RETRY_MS_MIN: u64 = 500;
const RETRY_MS_MAX: u64 = 20_000;

/// Records in `session` what the other site has said.
pub(super) fn adopt(session: &mut GeoSession, other: &Result<GeoDescription, Refusal>) {
    let other = match other {
        Ok(other) => other,
        // The details differ from call to call.
        Err(why) if why.0.split('(').next() == session.link_failure.split('(').next() => return,
        Err(why) => return session.link_failure.clone_from(&why.0),
    };
    (
        session.other_role,
        session.other_final,
        session.link_failure,
    ) = (other.role, other.final_content, String::new());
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

/// Returns whether a secondary must begin a round, if the last one began `idle` ago.
fn is_round_due(session: &GeoSession, idle: Duration) -> bool {
    let (settings, report) = (session.settings(), session.report());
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

impl AdminService {
    /// Reads the session, if this host is responsible for it.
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
            .filter(|it| responsible_peer(it) == Some(self.registry.local().id))?;
        Some(read(volume, volume.geo_session(id)?))
    }

    /// Runs until this host is no longer responsible.
    pub(in crate::commands) async fn run_session(&self, name: &str, id: u64) {
        futures::future::select(
            Box::pin(self.watch_other_site(name, id)),
            Box::pin(self.run_attempts(name, id)),
        )
        .await;
    }

    /// Never ends.
    async fn watch_other_site(&self, name: &str, id: u64) {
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
                    .get_or_insert_with(|| (address(&session), self.link(&session)))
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
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    async fn run_attempts(&self, name: &str, id: u64) {
        let (mut began_ms, mut fenced, mut failed) = (None, None, None::<(_, u64, u64)>);
        while let Some((situation, is_due)) = self.with_own_session(name, id, |volume, it| {
            let idle = began_ms.map_or(Duration::MAX, |it: u64| {
                Duration::from_millis(now_ms() - it)
            });
            (
                (it.role(), it.other_role, it.settings, volume.layout_version),
                is_round_due(it, idle),
            )
        }) {
            // A command ends the pause after a failure.
            failed.take_if(|it| it.0 != situation);
            let has_work = match situation.0 {
                GeoPrimary => false,
                GeoDemoting | GeoPromoting | GeoOpening => true,
                // An added replica set needs the fence, and a registry that was rolled back must find it lifted.
                GeoDemoted | GeoSecondary => is_due || fenced != Some(situation.3),
            };
            if has_work && failed.is_none_or(|it| now_ms() >= it.2) {
                let now = now_ms();
                match Attempt::run(self, name, id, is_due).await {
                    Ok(()) => {
                        (began_ms, fenced, failed) = (
                            is_due
                                .then_some(now)
                                .or(began_ms.filter(|_| situation.0 == GeoSecondary)),
                            Some(situation.3),
                            None,
                        )
                    }
                    Err(why) => {
                        tracing::info!(volume = name, %why, "geo-replication was interrupted; will retry");
                        let pause_ms = failed.map_or(RETRY_MS_MIN, |it| RETRY_MS_MAX.min(2 * it.1));
                        (began_ms, failed) =
                            (None, Some((situation, pause_ms, now_ms() + pause_ms)));
                    }
                }
            }
            tokio::time::sleep(TICK).await;
        }
    }
}
