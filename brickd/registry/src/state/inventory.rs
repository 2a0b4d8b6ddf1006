//! Commands on the pool's disks and zones, and on the pause of the planner.

use std::collections::BTreeMap;

use mortar_proto::registry::change_inventory::What;
use mortar_proto::registry::{
    ChangeInventory, Disk, Inventory, Pause, PeerSettings, RetireDisks, View, Volume,
};

use super::super::host_names::has_host_name;
use super::maintenance;

/// Maximum number of disks in a pool.
const DISKS_MAX: usize = 4096;

pub(super) fn change(view: &mut View, command: &ChangeInventory) -> Result<(), String> {
    let what = command.what.as_ref();
    match what.ok_or("malformed command: the change of the disks is missing")? {
        What::Add(command) => add(view, &command.disks)?,
        What::Retire(command) => retire(view, command)?,
        What::Forget(id) => forget(view, *id)?,
        What::MarkFailed(id) => {
            let disk = inventory_mut(view).disks.get_mut(id);
            disk.into_iter().for_each(|it| it.has_failed = true);
        }
        What::Zone(command) => settings_mut(view, command.peer)?
            .zone
            .clone_from(&command.zone),
        What::StartMaintenance(command) => {
            if let Some(obstacle) = maintenance::obstacle_to_maintenance(view, command)
                && !command.force
            {
                return Err(obstacle);
            }
            settings_mut(view, command.peer)?.maintenance = command.maintenance;
        }
        What::EndMaintenance(command) => {
            let current = &mut settings_mut(view, command.peer)?.maintenance;
            current.take_if(|it| [0, it.id].contains(&command.id));
        }
        What::Pause(pause) => inventory_mut(view).pause = *pause,
    }
    Ok(())
}

fn inventory_mut(view: &mut View) -> &mut Inventory {
    view.inventory.get_or_insert_default()
}

fn settings_mut(view: &mut View, peer: u64) -> Result<&mut PeerSettings, String> {
    check_peer(view, peer)?;
    Ok(inventory_mut(view).peers.entry(peer).or_default())
}

fn check_peer(view: &View, peer: u64) -> Result<(), String> {
    match view.peers.contains_key(&peer) {
        true => Ok(()),
        false => Err("the host is not a peer of this pool: probe it first".to_owned()),
    }
}

fn add(view: &mut View, disks: &[Disk]) -> Result<(), String> {
    for disk in disks {
        check_peer(view, disk.peer)?;
        let is_elsewhere = |it: &&Disk| (it.peer, &it.path) != (disk.peer, &disk.path);
        if let Some(known) = view.disk(disk.id).filter(is_elsewhere) {
            return Err(format!(
                "{} is already in the pool as {}",
                view.disk_name(disk),
                view.disk_name(known)
            ));
        }
    }
    let new = disks.iter().filter(|it| view.disk(it.id).is_none());
    if view.disks().count() + new.count() > DISKS_MAX {
        return Err(format!("a pool can have {DISKS_MAX} disks"));
    }
    let inventory = inventory_mut(view);
    for disk in disks {
        let known = inventory.disks.values_mut();
        known
            .filter(|it| (it.peer, &it.path) == (disk.peer, &disk.path))
            .for_each(|it| it.is_retiring = true);
        inventory.disks.insert(disk.id, disk.clone());
        inventory.peers.entry(disk.peer).or_default().is_retiring = false;
    }
    Ok(())
}

fn retire(view: &mut View, command: &RetireDisks) -> Result<(), String> {
    if command.peer != 0 {
        settings_mut(view, command.peer)?.is_retiring = !command.is_cancelled;
    }
    let disks = inventory_mut(view).disks.values_mut();
    disks
        .filter(|it| command.disks.contains(&it.id))
        .for_each(|it| it.is_retiring = !command.is_cancelled);
    Ok(())
}

fn forget(view: &mut View, id: u64) -> Result<(), String> {
    let formers = view.volumes.values().flat_map(|it| &it.former_bricks);
    let members = view.volumes.values().flat_map(|it| &it.bricks);
    let mut bricks = members.chain(formers.flat_map(|it| &it.brick));
    if let Some(disk) = view.disk(id)
        && bricks.any(|it| it.disk == id)
    {
        return Err(format!(
            "{} still has bricks: see 'mortar disk list'",
            view.disk_name(disk)
        ));
    }
    inventory_mut(view).disks.remove(&id);
    Ok(())
}

/// Gives the disks, the settings and the former bricks of the peer `old` to its successor `new`.
pub(super) fn replace_peer(view: &mut View, old: u64, new: u64) {
    let formers = view.volumes.values_mut();
    let formers = formers.flat_map(|it| &mut it.former_bricks);
    formers
        .flat_map(|it| &mut it.brick)
        .filter(|it| it.peer == old)
        .for_each(|it| it.peer = new);
    if let Some(inventory) = &mut view.inventory {
        let disks = inventory.disks.values_mut();
        disks
            .filter(|it| it.peer == old)
            .for_each(|it| it.peer = new);
        let settings = inventory.peers.remove(&old);
        inventory.peers.extend(settings.map(|it| (new, it)));
    }
}

/// Forgets the disks, the settings and the former bricks of a detached peer.
pub(super) fn remove_peer(view: &mut View, peer: u64) {
    for volume in view.volumes.values_mut() {
        let formers = &mut volume.former_bricks;
        formers.retain(|it| it.brick.as_ref().is_some_and(|it| it.peer != peer));
    }
    if let Some(inventory) = &mut view.inventory {
        inventory.disks.retain(|_, it| it.peer != peer);
        inventory.peers.remove(&peer);
    }
}

/// Keeps the planner from acting on a registry that may be older than the bricks.
pub(super) fn pause_after_recovery(view: &mut View) {
    if view.level < super::command_levels::DISKS || mortar_sys::is_planted("plan-after-recovery") {
        return;
    }
    let formers = view.volumes.values_mut();
    formers
        .flat_map(|it| &mut it.former_bricks)
        .for_each(|it| it.set_remains(super::members::at_least_unique(it.remains())));
    if view.disks().next().is_some() {
        inventory_mut(view).set_pause(Pause::AfterRecovery);
    }
}

/// Returns the part of the inventory that belongs in the definition of `volume`: its disks, and the zones.
pub(super) fn of_volume(view: &View, volume: &Volume) -> Option<Inventory> {
    let disks = volume.bricks.iter().filter_map(|it| view.disk_of(it));
    let disks = BTreeMap::from_iter(disks.map(|it| (it.id, it.clone())));
    let zones = view.peers.keys().filter_map(|peer| {
        let settings = PeerSettings {
            zone: view.zone_of(*peer)?.to_owned(),
            ..PeerSettings::default()
        };
        Some((*peer, settings))
    });
    (!disks.is_empty()).then(|| Inventory {
        disks,
        peers: zones.collect(),
        ..Inventory::default()
    })
}

/// Adds the disks and zones that only the adopted definition `stored` has, and pauses the planner.
pub(super) fn adopt(view: &mut View, stored: &View) {
    for disk in stored.disks() {
        // A host has a new id after a restore.
        let peer = stored.peers.get(&disk.peer).and_then(|old| {
            let peers = view.peers.values();
            let same = peers.filter(|it| {
                it.id == old.id || it.port == old.port && has_host_name(it, &old.host)
            });
            same.map(|it| it.id).min()
        });
        let Some(peer) = peer else { continue };
        let inventory = inventory_mut(view);
        let adopted = Disk {
            peer,
            ..disk.clone()
        };
        inventory.disks.entry(disk.id).or_insert(adopted);
        let zone = &mut inventory.peers.entry(peer).or_default().zone;
        if zone.is_empty() {
            zone.push_str(stored.zone_of(disk.peer).unwrap_or_default());
        }
    }
    pause_after_recovery(view);
}
