//! The command that changes a geo-replication session, and what a volume's role forbids.

use mortar_proto::registry::GeoRole::{GeoDemoting, GeoPrimary};
use mortar_proto::registry::{
    GeoSession, Quota, QuotaState, Quotas, Round, Snapshots, SwapSession, Volume,
};

/// Maximum number of secondaries of one volume.
const SESSIONS_MAX: usize = 4;

/// Fails if `volume` is a geo-replication secondary, with a message that refers to the primary
/// site.
pub fn check_primary(volume: &Volume) -> Result<(), String> {
    volume.as_secondary().map_or(Ok(()), |it| {
        Err(format!(
            "volume {} is a secondary of {}: run the command there, or promote it first",
            volume.name,
            it.other()
        ))
    })
}

/// Fails unless the volume's geo-replication role and current attempt allow a snapshot for the
/// transfer `round`. The snapshot of a superseded attempt may show the middle of a later transfer.
pub(super) fn check_round(volume: &Volume, round: Round) -> Result<(), String> {
    let session = volume
        .geo_session(round.session)
        .ok_or("the session has been deleted")?;
    match session.role() {
        GeoPrimary if !round.is_copy => check_primary(volume),
        role if role != GeoPrimary
            && round.run == session.run
            && round.is_copy != (role == GeoDemoting) =>
        {
            Ok(())
        }
        _ => Err("the volume has changed its role, or another host has taken over".to_owned()),
    }
}

/// Creates, replaces or deletes a geo-replication session, if it still has the version that `swap`
/// expects. The sessions are changed in `all`, which the caller must then store as the snapshot
/// state of `volume`.
pub(super) fn swap(
    volume: &mut Volume,
    all: &mut Snapshots,
    swap: &SwapSession,
) -> Result<(), String> {
    let old = volume.geo_session(swap.id).cloned().unwrap_or_default();
    if old.version != swap.version {
        return Err("the session has just changed: run the command again".to_owned());
    }
    all.sessions.retain(|it| it.id != swap.id);
    let Some(new) = swap.new.clone() else {
        return if old.role() == GeoPrimary {
            Ok(())
        } else {
            check_primary(volume)
        };
    };
    let roles = [old.role(), new.role()];
    let mut new = GeoSession {
        id: swap.id,
        version: old.version.saturating_add(1),
        quotas: new.quotas.or(old.quotas),
        ..new
    };
    if all.sessions.len() >= SESSIONS_MAX {
        return Err(format!(
            "the volume has reached the limit of {SESSIONS_MAX} sessions: delete one"
        ));
    }
    match roles {
        [GeoPrimary, GeoPrimary] if swap.version == 0 => check_primary(volume)?,
        [GeoPrimary, GeoPrimary] => {}
        [GeoPrimary, _] => {
            check_primary(volume)?;
            volume
                .running_restores()
                .next()
                .map_or(Ok(()), |it| Err(super::restore_jobs::in_progress(it)))?;
            // A round must get neither EDQUOT nor EXDEV, and the layout does not place foreign
            // gfids.
            new.quotas = replace_quotas(volume, Quotas::default());
            super::drain::allow(volume);
            super::snapshots::end_opens(volume, all, &[]);
        }
        [_, GeoPrimary] => _ = replace_quotas(volume, new.quotas.take().unwrap_or_default()),
        [_, _] => {}
    }
    all.sessions.push(new);
    all.sessions.sort_by_key(|it| it.id);
    Ok(())
}

/// Installs `new` as the quotas of `volume`, and returns the previous ones.
fn replace_quotas(volume: &mut Volume, mut new: Quotas) -> Option<Quotas> {
    new.version = volume
        .quotas
        .as_ref()
        .map_or(0, |it| it.version)
        .saturating_add(1);
    new.projects
        .values_mut()
        .filter(|it| it.state() == QuotaState::QuotaScanning)
        .for_each(Quota::rescan);
    let old = volume.quotas.replace(new);
    super::quotas::cancel_deletions(volume);
    old
}
