//! Queries on the pool's disks, zones and maintenance, and the messages of the disk planner.

use std::path::Path;
use std::time::Duration;

use mortar_common::values::{format_bytes, format_roughly};

use crate::control::PlanLine;
use crate::registry::{
    Brick, ChangeMembers, Disk, Maintenance, Pause, PeerSettings, ReplicaSet, View, Volume,
    change_members,
};

/// Maximum number of replica sets that a line of the plan names.
const NAMED_SETS_MAX: usize = 8;

impl ChangeMembers {
    /// Returns a step of the planner that applies only while `set` has its present bricks and epoch.
    pub fn of(volume: &Volume, set: &ReplicaSet, what: change_members::What) -> Self {
        ChangeMembers {
            volume: volume.name.clone(),
            set: set.index,
            expect_bricks: set.bricks.clone(),
            expect_epoch: set.epoch.as_ref().map_or(0, |it| it.id),
            is_manual: false,
            what: Some(what),
        }
    }
}

impl std::fmt::Display for PlanLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let named = Vec::from_iter(self.sets.iter().take(NAMED_SETS_MAX).map(u32::to_string));
        let (volume, named) = (&self.volume, named.join(", "));
        match self.sets.len() {
            0 => {}
            1 => write!(f, "{volume} set {named}: ")?,
            2..=NAMED_SETS_MAX => write!(f, "{volume} sets {named}: ")?,
            count => write!(
                f,
                "{volume} sets {named} and {} more: ",
                count - NAMED_SETS_MAX
            )?,
        }
        f.write_str(&self.text)?;
        if let Some(progress) = self.progress {
            write!(f, ", {}", format_bytes(progress.bytes))?;
            if progress.bytes_total > 0 {
                write!(
                    f,
                    " of about {}",
                    format_bytes(progress.bytes_total.max(progress.bytes))
                )?;
            }
            if progress.seconds_left > 0 {
                write!(
                    f,
                    ", {} left",
                    format_roughly(Duration::from_secs(progress.seconds_left))
                )?;
            }
        }
        Ok(())
    }
}

impl View {
    /// Returns all disks of the pool, in the order of their ids.
    pub fn disks(&self) -> impl Iterator<Item = &Disk> + Clone {
        self.inventory.iter().flat_map(|it| it.disks.values())
    }

    /// Returns the disk with this id.
    pub fn disk(&self, id: u64) -> Option<&Disk> {
        self.inventory.as_ref()?.disks.get(&id)
    }

    /// Returns the disk that holds `brick`. For a brick that a command has named, that is the disk
    /// with the longest path above it.
    pub fn disk_of(&self, brick: &Brick) -> Option<&Disk> {
        if brick.disk != 0 {
            return self.disk(brick.disk);
        }
        let above = self
            .disks()
            .filter(|it| it.peer == brick.peer && Path::new(&brick.path).starts_with(&it.path));
        above.max_by_key(|it| (it.path.len(), it.is_retiring))
    }

    fn settings_of(&self, peer: u64) -> Option<&PeerSettings> {
        self.inventory.as_ref()?.peers.get(&peer)
    }

    /// Returns the zone of `peer`, or `None` if the host is a zone by itself.
    pub fn zone_of(&self, peer: u64) -> Option<&str> {
        Some(self.settings_of(peer)?.zone.as_str()).filter(|it| !it.is_empty())
    }

    /// Returns the maintenance of `peer`, if it is in one.
    pub fn maintenance_of(&self, peer: u64) -> Option<Maintenance> {
        self.settings_of(peer)?.maintenance
    }

    /// Returns whether all of `peer` is being emptied.
    pub fn is_peer_retiring(&self, peer: u64) -> bool {
        self.settings_of(peer).is_some_and(|it| it.is_retiring)
    }

    /// Returns whether the disk or the host of `brick` is being emptied.
    pub fn is_retiring(&self, brick: &Brick) -> bool {
        self.is_peer_retiring(brick.peer) || self.disk_of(brick).is_some_and(|it| it.is_retiring)
    }

    /// Returns why the planner takes no step, if it is paused.
    pub fn pause(&self) -> Pause {
        self.inventory.as_ref().map_or(Pause::None, |it| it.pause())
    }

    /// Returns the host name of `peer`, or `?` if it has left the pool.
    pub fn host_of(&self, peer: u64) -> &str {
        self.peers.get(&peer).map_or("?", |it| &it.host)
    }

    /// Returns `HOST:/PATH` of `disk`.
    pub fn disk_name(&self, disk: &Disk) -> String {
        format!("{}:{}", self.host_of(disk.peer), disk.path)
    }

    /// Returns `HOST:/PATH` of `brick`.
    pub fn brick_name(&self, brick: &Brick) -> String {
        format!("{}:{}", self.host_of(brick.peer), brick.path)
    }
}
