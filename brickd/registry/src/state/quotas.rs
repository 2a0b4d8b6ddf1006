//! The commands that change a volume's quotas.

use mortar_proto::registry::change_quotas::What;
use mortar_proto::registry::{ChangeQuotas, Quota, QuotaState, Quotas, SwapQuota, View, Volume};

/// Maximum number of quotas in one volume.
const QUOTAS_MAX: usize = 4096;
/// As in GlusterFS.
const DEFAULT_SOFT_PERCENT: u32 = 80;

/// Returns the error for a quota command on `volume` while its quotas are disabled.
pub fn quotas_disabled(volume: &str) -> String {
    format!("Quota is disabled: run 'mortar volume quota {volume} enable'")
}

pub(super) fn change(view: &mut View, command: &ChangeQuotas) -> Result<(), String> {
    let name = &command.volume;
    super::geo::check_primary(super::volume_mut(view, name)?)?;
    let old = super::volume_mut(view, name)?
        .quotas
        .clone()
        .unwrap_or_default();
    let mut quotas = Quotas {
        version: old.version.saturating_add(1),
        ..old.clone()
    };
    match command
        .what
        .as_ref()
        .ok_or("malformed command: the change is missing")?
    {
        What::Enable(true) if old.is_enabled => {}
        What::Enable(true) => {
            (quotas.is_enabled, quotas.default_soft_percent) = (true, DEFAULT_SOFT_PERCENT)
        }
        What::Enable(false) => {
            let claims = old.projects.values().filter(|it| it.is_provisioned);
            if let Some(path) = claims.map(|it| &it.path).min() {
                return Err(format!(
                    "Kubernetes claims such as {path} need their quotas: delete the claims first, \
                     or detach each with 'mortar volume quota {name} remove PATH'"
                ));
            }
            quotas = Quotas {
                version: quotas.version,
                ..Quotas::default()
            }
        }
        What::DefaultSoftPercent(_) | What::Swap(_) if !old.is_enabled => {
            return Err(quotas_disabled(name));
        }
        What::DefaultSoftPercent(percent) => quotas.default_soft_percent = *percent,
        What::Swap(command) => swap(&mut quotas, command)?,
        What::Rescan(_) => {
            for quota in quotas.projects.values_mut() {
                match quota.state() {
                    QuotaState::QuotaActive | QuotaState::QuotaScanning => quota.rescan(),
                    QuotaState::QuotaDeleting | QuotaState::QuotaMissing => {}
                }
            }
        }
    }
    let volume = super::volume_mut(view, name)?;
    let mut changed = old
        .projects
        .values()
        .chain(quotas.projects.values())
        .filter(|it| old.projects.get(&it.id) != quotas.projects.get(&it.id));
    // A rescan only waits.
    if !matches!(command.what, Some(What::Rescan(_)))
        && let Some(job) = changed.find_map(|it| volume.restore_of(it))
    {
        return Err(super::restore_jobs::in_progress(job));
    }
    let clients = view.security.iter().flat_map(|it| it.clients.values());
    let confined =
        clients.filter_map(|it| Some((&it.name, old.projects.get(it.projects.get(name)?)?)));
    let is_kept = |id| {
        quotas.projects.contains_key(&id)
            && quotas
                .chain(id)
                .all(|it| it.state() != QuotaState::QuotaDeleting)
    };
    if let Some((client, quota)) = confined
        .filter(|it| !is_kept(it.1.id))
        .min_by_key(|it| it.0)
    {
        return Err(format!(
            "client {client} is confined to {}: change that with 'mortar client set' first",
            quota.path
        ));
    }
    super::volume_mut(view, name)?.quotas = Some(quotas);
    super::security::forget_quotas(view, name);
    Ok(())
}

/// Cancels the pending deletions of quota directories in `volume`, by making those quotas active
/// again. A deletion recorded in a backup, a brick or a minority's view may have been cancelled
/// since, so it must not be carried out.
pub(super) fn cancel_deletions(volume: &mut Volume) {
    let quotas = volume.quotas.iter_mut();
    quotas
        .flat_map(|it| it.projects.values_mut())
        .filter(|it| it.state() == QuotaState::QuotaDeleting)
        .for_each(|it| it.set_state(QuotaState::QuotaActive));
}

fn swap(quotas: &mut Quotas, command: &SwapQuota) -> Result<(), String> {
    let SwapQuota { old, new, may_nest } = command;
    let id = new.as_ref().or(old.as_ref()).map_or(0, |it| it.id);
    // What is left of a removed inner quota has only its id.
    if new.is_none()
        && *old
            == Some(Quota {
                id,
                ..Quota::default()
            })
    {
        quotas.heirs.remove(&id);
    }
    // Two commands may record the same observation.
    if quotas.projects.get(&id) == new.as_ref() {
        return Ok(());
    }
    if id == 0 || quotas.projects.remove(&id) != *old {
        return Err(
            "another command has just changed this quota: run the command again".to_owned(),
        );
    }
    match (old, new) {
        (Some(old), Some(new))
            if old.state() == QuotaState::QuotaDeleting
                && new.state != old.state
                && new.is_provisioned =>
        {
            return Err(format!(
                "{} is being deleted: wait, or remove its quota to keep what is left",
                old.path
            ));
        }
        (old, Some(new)) if old.as_ref().map(Quota::root) != Some(new.root()) => {
            check_new(quotas, new, |it| !may_nest && it.overlaps(&new.path))?
        }
        (Some(old), None) => pass_to_parent(quotas, old),
        _ => {}
    }
    if let Some(new) = new.as_ref().filter(|it| it.parent != 0)
        && (!quotas.projects.contains_key(&new.parent)
            || quotas.chain(new.parent).any(|it| it.parent == id))
    {
        return Err(format!(
            "the quota above {} has just changed: run the command again",
            new.path
        ));
    }
    quotas.projects.extend(new.clone().map(|it| (id, it)));
    quotas
        .heirs
        .retain(|_, heir| quotas.projects.contains_key(heir));
    Ok(())
}

/// Reassigns the nested quotas and the objects of the `removed` quota to its enclosing (parent)
/// quota. A scan of the parent then tags those objects with the parent's id.
fn pass_to_parent(quotas: &mut Quotas, removed: &Quota) {
    let references = quotas
        .projects
        .values_mut()
        .map(|it| &mut it.parent)
        .chain(quotas.heirs.values_mut());
    references
        .filter(|it| **it == removed.id)
        .for_each(|it| *it = removed.parent);
    let Some(parent) = quotas.projects.get_mut(&removed.parent) else {
        return;
    };
    quotas.heirs.insert(removed.id, removed.parent);
    match parent.state() {
        // Each deletion of a claim would scan the whole volume.
        _ if removed.state() == QuotaState::QuotaDeleting => {}
        QuotaState::QuotaActive | QuotaState::QuotaScanning => parent.rescan(),
        QuotaState::QuotaDeleting | QuotaState::QuotaMissing => {}
    }
}

fn check_new(
    quotas: &Quotas,
    new: &Quota,
    conflicts: impl Fn(&Quota) -> bool,
) -> Result<(), String> {
    let overlapping = quotas
        .projects
        .values()
        .filter(|it| conflicts(it) || it.root() == new.root());
    match overlapping.map(|it| &it.path).min() {
        Some(other) => Err(format!(
            "{other} has a quota that this command has not seen: run it again, on an upgraded peer"
        )),
        None if quotas.projects.len() + quotas.heirs.len() >= QUOTAS_MAX => Err(format!(
            "the volume has reached the limit of {QUOTAS_MAX} quotas: remove one, or use another \
             volume"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::RescanQuotas;

    use super::*;

    #[test]
    fn scan_that_began_before_a_merge_cannot_end_the_rescan() {
        let mut view = View::default();
        view.volumes.insert(String::new(), Volume::default());
        let mut run = |what| {
            let command = ChangeQuotas {
                volume: String::new(),
                what: Some(what),
            };
            change(&mut view, &command)
        };
        let in_state = |state: QuotaState| {
            Some(Quota {
                id: 1,
                state: state.into(),
                ..Quota::default()
            })
        };
        let scanning = in_state(QuotaState::QuotaScanning);
        let swap = |old, new| {
            What::Swap(SwapQuota {
                old,
                new,
                may_nest: false,
            })
        };
        run(What::Enable(true)).unwrap();
        run(swap(None, scanning.clone())).unwrap();
        run(What::Rescan(RescanQuotas {})).unwrap();
        run(swap(scanning, in_state(QuotaState::QuotaActive))).unwrap_err();
    }
}
