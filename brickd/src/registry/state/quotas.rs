//! The commands that change a volume's quotas.

use mortar_proto::registry::change_quotas::What;
use mortar_proto::registry::{ChangeQuotas, Quota, QuotaState, Quotas, SwapQuota, View, Volume};

/// Maximum number of quotas in one volume.
const QUOTAS_MAX: usize = 4096;
/// As in GlusterFS.
const DEFAULT_SOFT_PERCENT: u32 = 80;

/// The refusal of a quota command on a volume without quotas.
pub fn quotas_disabled(volume: &str) -> String {
    format!("Quota is disabled: run 'mortar volume quota {volume} enable'")
}

pub(super) fn change(view: &mut View, command: &ChangeQuotas) -> Result<(), String> {
    let name = &command.volume;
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
        What::Rescan(_) => in_state(&mut quotas, QuotaState::QuotaActive)
            .for_each(|it| it.set_state(QuotaState::QuotaScanning)),
    }
    let clients = view.security.iter().flat_map(|it| it.clients.values());
    let confined =
        clients.filter_map(|it| Some((&it.name, old.projects.get(it.projects.get(name)?)?)));
    let is_kept = |id| {
        quotas
            .projects
            .get(&id)
            .is_some_and(|it| it.state() != QuotaState::QuotaDeleting)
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
    Ok(())
}

/// A deletion in a backup, a brick or a minority's view may have been cancelled since, so it is no
/// order to delete.
pub(super) fn cancel_deletions(volume: &mut Volume) {
    let quotas = volume.quotas.iter_mut();
    quotas
        .flat_map(|it| in_state(it, QuotaState::QuotaDeleting))
        .for_each(|it| it.set_state(QuotaState::QuotaActive));
}

fn in_state(quotas: &mut Quotas, state: QuotaState) -> impl Iterator<Item = &mut Quota> {
    quotas
        .projects
        .values_mut()
        .filter(move |it| it.state() == state)
}

fn swap(quotas: &mut Quotas, SwapQuota { old, new }: &SwapQuota) -> Result<(), String> {
    let id = new.as_ref().or(old.as_ref()).map_or(0, |it| it.id);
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
            check_new(quotas, new)?
        }
        _ => {}
    }
    quotas.projects.extend(new.clone().map(|it| (id, it)));
    Ok(())
}

fn check_new(quotas: &Quotas, new: &Quota) -> Result<(), String> {
    let overlapping = quotas
        .projects
        .values()
        .filter(|it| it.overlaps(&new.path) || it.root() == new.root());
    match overlapping.map(|it| &it.path).min() {
        Some(other) => Err(format!(
            "quotas do not nest, and {other} has one: remove it before you limit {}",
            new.path
        )),
        None if quotas.projects.len() >= QUOTAS_MAX => Err(format!(
            "the volume has reached the limit of {QUOTAS_MAX} quotas: remove one, or use another \
             volume"
        )),
        None => Ok(()),
    }
}
