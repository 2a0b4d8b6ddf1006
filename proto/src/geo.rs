//! Queries on geo-replication sessions.

use std::time::Duration;

use crate::data::JobFence;
use crate::registry::{GeoReport, GeoRole, GeoSession, GeoSettings, Quotas, Snapshot, Volume};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

impl Volume {
    /// Returns the geo-replication sessions.
    pub fn geo_sessions(&self) -> &[GeoSession] {
        self.snapshots.as_ref().map_or(&[], |it| &it.sessions)
    }

    /// Returns the geo-replication session `id`, if the volume has it.
    pub fn geo_session(&self, id: u64) -> Option<&GeoSession> {
        self.geo_sessions().iter().find(|it| it.id == id)
    }

    /// Returns the geo-replication session in which this volume is not the primary, and which
    /// therefore makes it read-only. Returns `None` if there is none.
    pub fn as_secondary(&self) -> Option<&GeoSession> {
        self.geo_sessions()
            .iter()
            .find(|it| it.role() != GeoRole::GeoPrimary)
    }

    /// Returns the quotas that are in force or, on a secondary, those that a promotion installs.
    pub fn quotas_as_primary(&self) -> Option<&Quotas> {
        match self.as_secondary() {
            Some(session) => session.quotas.as_ref(),
            None => self.quotas.as_ref(),
        }
    }

    /// Returns the ready snapshots that the geo-replication session `id` has taken for its
    /// transfers (rounds), oldest first.
    pub fn rounds(&self, id: u64) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.stored_snapshots()
            .filter(move |it| it.round.is_some_and(|it| it.session == id))
    }

    /// Returns the snapshot that the mounts of a geo-replication secondary show: that of the last
    /// complete transfer. Returns `None` if there is none yet, or if the volume is a primary or is
    /// still being demoted.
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
    /// Returns the content id that a geo-replication snapshot shares with its copy at the other
    /// site, or 0 for any other snapshot.
    pub fn content(&self) -> u64 {
        self.round.map_or(0, |it| it.content)
    }

    /// Returns whether this is a geo-replication copy that differs from its source snapshot,
    /// because files of that snapshot were unreadable.
    pub fn is_incomplete_round(&self) -> bool {
        self.round.is_some_and(|it| it.is_incomplete)
    }
}

impl GeoSession {
    /// Returns the other site as `HOST::VOLUME`.
    pub fn other(&self) -> String {
        format!("{}::{}", self.host, self.volume)
    }

    /// Returns the fence for the session's current attempt. Once raised on a replica set, it
    /// rejects the changes of mounts and of earlier attempts.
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

    /// Returns the name of the snapshot that preserves the volume's state from when it was last
    /// demoted to a secondary.
    pub fn safety_name(&self) -> String {
        format!("before-demote-{:08x}", self.fence_id as u32)
    }

    /// Returns the session's settings, which the primary site controls, or the defaults.
    pub fn settings(&self) -> GeoSettings {
        self.settings.unwrap_or_default()
    }

    /// Returns the secondary's last progress report, or an empty one.
    pub fn report(&self) -> GeoReport {
        self.report.clone().unwrap_or_default()
    }
}

impl GeoSettings {
    /// Returns the time between the starts of two geo-replication transfers.
    pub fn interval(self) -> Duration {
        match self.interval_secs {
            0 => DEFAULT_INTERVAL,
            secs => Duration::from_secs(secs),
        }
    }
}
