//! Figures that summarize a volume or the pool.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use mortar_proto::control::{BrickHeal, BrickState, ClientState, CopyRole, VolumeStatusReply};
use mortar_proto::registry::{View, Volume};

use crate::health;

/// The state of one volume.
pub struct VolumeOverview {
    /// The state of the volume's bricks and clients.
    pub status: VolumeStatusReply,
    /// The pending heal counts of each brick.
    pub heals: Vec<BrickHeal>,
}

impl VolumeOverview {
    /// Returns one message per problem of the volume.
    pub fn problems(&self) -> Vec<String> {
        match self.status.problem {
            None => health::volume_problems(&self.status, &self.heals),
            Some(_) => health::stopped_volume_problems(&self.status),
        }
    }
}

/// Returns the (total, free) bytes of a volume, summed over its replica sets. The sets on one disk share
/// it equally, and each contributes the smallest of its shares. Bricks that report no size are skipped.
/// Free bytes exclude reserved space.
pub fn capacity(volume: &Volume, bricks: &[BrickState]) -> (u64, u64) {
    let known = bricks.iter().filter(|it| it.bytes_total > 0);
    let known = Vec::from_iter(known.map(|it| (volume.set_of(it.id), it)));
    let mut sharers = HashMap::<(&str, &str), BTreeSet<u32>>::new();
    for (set, brick) in &known {
        sharers
            .entry((&brick.host, &brick.device))
            .or_default()
            .insert(*set);
    }
    let mut shares = BTreeMap::<u32, (u64, u64)>::new();
    for (set, brick) in known {
        let count = sharers[&(brick.host.as_str(), brick.device.as_str())].len() as u64;
        let (total, free) = (
            brick.bytes_total / count,
            health::bytes_usable(brick) / count,
        );
        let least = shares.entry(set).or_insert((total, free));
        *least = (least.0.min(total), least.1.min(free));
    }
    let shares = shares.into_values();
    shares.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
}

/// Returns one entry per mount of `volume`, with its byte counts summed over all replica sets. Each
/// set's client list is taken from one brick, preferably the primary. Internal sessions between
/// replica sets are left out.
pub fn clients<'a>(
    volume: &'a Volume,
    bricks: &'a [BrickState],
) -> impl Iterator<Item = ClientState> + 'a {
    let mut mounts: Vec<ClientState> = Vec::new();
    for set in volume.sets.iter().map(|set| set.index) {
        let of_set = bricks.iter().filter(|it| volume.set_of(it.id) == set);
        // Only the primary serves clients, so prefer its list.
        let Some(most) =
            { of_set }.max_by_key(|it| (it.role() == CopyRole::CopyPrimary, it.clients.len()))
        else {
            continue;
        };
        let sessions = most.clients.iter();
        for client in sessions.filter(|it| it.mount_point != mortar_proto::INTER_SET_MOUNT_POINT) {
            let is_same_mount = |known: &&mut ClientState| {
                (&known.host, known.pid, &known.mount_point)
                    == (&client.host, client.pid, &client.mount_point)
            };
            match mounts.iter_mut().find(is_same_mount) {
                Some(known) => {
                    known.bytes_read += client.bytes_read;
                    known.bytes_written += client.bytes_written;
                    if known.operations.is_empty() {
                        known.operations.clone_from(&client.operations);
                    }
                }
                None => mounts.push(client.clone()),
            }
        }
    }
    mounts.into_iter()
}

/// Returns the pool's TLS mode according to the registry `view`: `off`, `optional` or `required`.
pub fn tls_state(view: &View) -> &'static str {
    match &view.security {
        None => "off",
        Some(it) if it.required => "required",
        Some(_) => "optional",
    }
}
