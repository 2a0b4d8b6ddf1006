//! Queries on geo-replication sessions.

use std::time::Duration;

use crate::data::JobFence;
use crate::registry::{GeoReport, GeoRole, GeoSession, GeoSettings, Snapshot, Volume};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

impl Volume {
    /// Returns the geo-replication sessions.
    pub fn geo_sessions(&self) -> &[GeoSession] {
        self.snapshots.as_ref().map_or(&[], |it| &it.sessions)
    }

    /// Returns the session `id`.
    pub fn geo_session(&self, id: u64) -> Option<&GeoSession> {
        self.geo_sessions().iter().find(|it| it.id == id)
    }

    /// Returns the session that makes the volume read-only.
    pub fn as_secondary(&self) -> Option<&GeoSession> {
        self.geo_sessions()
            .iter()
            .find(|it| it.role() != GeoRole::GeoPrimary)
    }

    /// Returns the ready snapshots of the session `id`, oldest first.
    pub fn rounds(&self, id: u64) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.stored_snapshots()
            .filter(move |it| it.round.is_some_and(|it| it.session == id))
    }

    /// Returns the snapshot that the mounts of a secondary show.
    pub fn shown_round(&self) -> Option<&Snapshot> {
        self.rounds(
            self.as_secondary()
                .filter(|it| it.role() != GeoRole::GeoDemoting)?
                .id,
        )
        .next_back()
    }
}

impl Snapshot {
    /// Returns the id that a round has at both sites.
    pub fn content(&self) -> u64 {
        self.round.map_or(0, |it| it.content)
    }

    /// Returns whether this is a copy that differs from the other site's snapshot, because that is damaged.
    pub fn is_incomplete_round(&self) -> bool {
        self.round.is_some_and(|it| it.is_incomplete)
    }
}

impl GeoSession {
    /// Returns the other site as `HOST::VOLUME`.
    pub fn other(&self) -> String {
        format!("{}::{}", self.host, self.volume)
    }

    /// Returns the fence of its current attempt.
    pub fn fence(&self) -> JobFence {
        JobFence {
            id: self.fence_id,
            number: self.fence_number,
            run: self.run,
            excludes_clients: true,
            projects: Vec::new(),
            is_secondary: true,
        }
    }

    /// Returns the name of the snapshot that keeps the volume's state at its last demotion.
    pub fn safety_name(&self) -> String {
        format!("before-demote-{:08x}", self.fence_id as u32)
    }

    /// Returns the primary's settings.
    pub fn settings(&self) -> GeoSettings {
        self.settings.unwrap_or_default()
    }

    /// Returns the secondary's report.
    pub fn report(&self) -> GeoReport {
        self.report.clone().unwrap_or_default()
    }
}

impl GeoSettings {
    /// Returns the time from the start of one round to that of the next.
    pub fn interval(self) -> Duration {
        match self.interval_secs {
            0 => DEFAULT_INTERVAL,
            secs => Duration::from_secs(secs),
        }
    }
}
