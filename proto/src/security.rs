//! Queries of a secured pool's settings.

use std::collections::BTreeMap;

use mortar_common::ProjectId;

use crate::registry::{Client, Right, Security, View};

/// Stands for every volume in [`Client::rights`]. No volume has this name.
pub const ALL_VOLUMES: &str = "all";

impl Security {
    /// Returns the part of the security settings that authenticates the peers. Clients and joining
    /// peers get this part.
    pub fn public_part(&self) -> Security {
        Security {
            version: self.version,
            required: self.required,
            authorities: self.authorities.clone(),
            peer_keys: self.peer_keys.clone(),
            ..Security::default()
        }
    }

    /// Returns whether `key` is the fingerprint of a peer's key.
    pub fn is_peer(&self, key: &str) -> bool {
        self.peer_keys.values().any(|it| it == key)
    }
}

impl Client {
    /// Returns the name of each of this client's access rights, keyed by `VOLUME`, or by
    /// `VOLUME/PATH` if the client is confined to a directory. `view` supplies the paths.
    pub fn rights_by_scope(&self, view: &View) -> BTreeMap<String, &'static str> {
        let scope = |volume: &String| {
            let Some(id) = self.projects.get(volume) else {
                return volume.clone();
            };
            let quota = view
                .volumes
                .get(volume)
                .and_then(|it| it.quotas_as_primary()?.projects.get(id));
            format!("{volume}{}", quota.map_or("/?", |it| &it.path))
        };
        self.rights
            .keys()
            .map(|it| (scope(it), self.right_on(it).name()))
            .collect()
    }

    /// Returns the id of the quota directory (project) to which the client is confined in `volume`,
    /// or [`ProjectId::NONE`].
    pub fn confinement(&self, volume: &str) -> ProjectId {
        ProjectId(self.projects.get(volume).copied().unwrap_or_default())
    }

    /// Returns the client's access right on `volume`. A right granted for that volume overrides one
    /// granted for all volumes.
    pub fn right_on(&self, volume: &str) -> Right {
        let right = self.rights.get(volume).or(self.rights.get(ALL_VOLUMES));
        right
            .and_then(|it| Right::try_from(*it).ok())
            .unwrap_or(Right::None)
    }
}

impl Right {
    /// All rights, lowest first.
    pub const ALL: [Right; 4] = [Right::None, Right::ReadOnly, Right::ReadWrite, Right::Admin];

    /// Returns the command-line name of this access right, such as `read-only`.
    pub fn name(self) -> &'static str {
        match self {
            Right::None => "none",
            Right::ReadOnly => "read-only",
            Right::ReadWrite => "read-write",
            Right::Admin => "admin",
        }
    }
}
