//! Sends a read to a backup that is nearer than the primary. Any doubt sends it to the primary instead.
//!
//! `lease/backup_reads.rs` decides whether the reply may be used, and `view/proximity.rs` what is near.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Read, Reply, ReplyStatus, Request, op, result};
use mortar_sys::{is_planted, now_ms};

use super::{Call, Idempotency, IdleConnection, Session};
use crate::connection::{Connection, ConnectionError};
use crate::lease::ReadPermit;
use crate::view::{BrickAddress, ReadSpread, SetView, Volume};

/// How long a read waits for a backup.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// How long all reads go to the primary after a backup has failed to reply.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
/// A smaller read is not worth a separate request that renews the lease. It goes to the primary, which
/// renews the lease too.
const RENEWING_BYTES_MIN: u32 = 64 << 10;

/// The backups that this session reads from.
#[derive(Debug, Default)]
pub(super) struct Nearby {
    /// The version of the view that `choice` is from.
    version: u64,
    /// `None` if all reads go to the primary.
    choice: Option<Arc<Choice>>,
    failed_at: Option<Instant>,
}

#[derive(Debug)]
struct Choice {
    set: Arc<SetView>,
    /// The nearest replicas. The primary may be one of them.
    replicas: Vec<BrickAddress>,
}

impl Choice {
    /// Returns the backup from which `session` reads `file`, or `None` for the primary.
    fn backup_for(&self, session: u64, file: Gfid) -> Option<&BrickAddress> {
        let hash = mortar_common::placement::name_hash(file, &session.to_le_bytes());
        let replica = self
            .replicas
            .get(hash.checked_rem(self.replicas.len() as u64)? as usize)?;
        (Some(replica.brick) != self.set.primary).then_some(replica)
    }
}

impl Session {
    /// Tries to execute `read` on a backup. Returns the data, or `None` if the caller must send it to
    /// the primary. The caller must have sent its buffered writes to that file.
    ///
    /// # Errors
    /// Same as [`Session::call`], from the renewal of the lease.
    pub fn read_nearby(&self, caller: Caller, read: Read) -> Result<Option<Bytes>, FsError> {
        let Some((file, choice)) = read.gfid.zip(self.nearby_choice()) else {
            return Ok(None);
        };
        let incarnation = self.incarnation();
        let Some(backup) = choice.backup_for(incarnation.id(), file) else {
            return Ok(None);
        };
        let Some(permit) = self.permit_for(file, &read) else {
            return Ok(None);
        };
        let request = Request {
            session: incarnation.id(),
            caller: Some(caller),
            ops: vec![op::Op::Read(read).into()],
            epoch: Some(permit.epoch),
            backup_counter: Some(permit.data_counter),
            silences: incarnation.silences(),
            ..Request::default()
        };
        // An abandoned change may still arrive.
        let is_settled = incarnation.to_cancel().is_empty();
        let reply = is_settled.then(|| self.ask_backup(&choice.set, backup, &request));
        let data = reply.flatten().and_then(|it| data_of(it, &permit));
        let renewal = match data {
            Some(_) => self.renew_lease_if_due(caller, file),
            None => Ok(()),
        };
        let is_current = self.lease_cache().end_backup_read(permit, now_ms());
        renewal.map(|()| data.filter(|_| is_current || is_planted("read-backup-without-lease")))
    }

    fn permit_for(&self, file: Gfid, read: &Read) -> Option<ReadPermit> {
        let (mut cache, now_ms) = (self.leased()?, now_ms());
        if read.len < RENEWING_BYTES_MIN && (!cache.is_valid(now_ms) || cache.claim_renewal(now_ms))
        {
            return None;
        }
        cache.begin_backup_read(
            file,
            read.offset..read.offset.saturating_add(read.len.into()),
        )
    }

    fn renew_lease_if_due(&self, caller: Caller, file: Gfid) -> Result<(), FsError> {
        let (mut cache, now_ms) = (self.lease_cache(), now_ms());
        let is_due = !cache.is_valid(now_ms) || cache.claim_renewal(now_ms);
        drop(cache);
        if is_due && !is_planted("read-backup-without-lease") {
            self.call(Call::new(
                caller,
                vec![op::Op::getattr(file).into()],
                Idempotency::Read,
            ))?;
        }
        Ok(())
    }

    fn nearby_choice(&self) -> Option<Arc<Choice>> {
        let (Volume::Present(volume), version) = self.view.current() else {
            return None;
        };
        let nearby = self.nearby.lock();
        if nearby
            .failed_at
            .is_some_and(|it| it.elapsed() < AVOIDED_FOR)
        {
            return None;
        }
        if nearby.version == version {
            return nearby.choice.clone();
        }
        drop(nearby);
        let (set, policy) = (
            volume.sets.iter().find(|it| it.index == self.set)?,
            &volume.read_policy,
        );
        let replicas = match set.in_sync.len() {
            0 | 1 => Vec::new(),
            2.. => self
                .view
                .nearest_replicas(set, policy, self.mount.zone.as_deref()),
        };
        let is_backup = |it: &BrickAddress| Some(it.brick) != set.primary;
        let uses_backup = match policy.spread {
            ReadSpread::PreferPrimary => !replicas.is_empty() && replicas.iter().all(is_backup),
            ReadSpread::ByClient => replicas.iter().any(is_backup),
        };
        let choice = uses_backup.then(|| {
            Arc::new(Choice {
                set: set.clone(),
                replicas,
            })
        });
        let mut nearby = self.nearby.lock();
        (nearby.version, nearby.choice) = (version, choice.clone());
        choice
    }

    /// Returns the reply of `backup`. Avoids the backups for a while if it gives none, or knows no such
    /// request.
    fn ask_backup(
        &self,
        set: &SetView,
        backup: &BrickAddress,
        request: &Request,
    ) -> Option<(Box<Reply>, Bytes)> {
        let answer = self.exchange_with_backup(set, backup, request);
        let answer = answer.inspect_err(
            |error| tracing::debug!(%error, "reading from the primary instead of a backup"),
        );
        let answer = answer
            .ok()
            .filter(|it| it.0.status() != ReplyStatus::ReplyNotPrimary);
        if answer.is_none() {
            self.drop_idle(backup);
            self.nearby.lock().failed_at = Some(mortar_sys::now());
        }
        answer
    }

    fn exchange_with_backup(
        &self,
        set: &SetView,
        backup: &BrickAddress,
        request: &Request,
    ) -> Result<(Box<Reply>, Bytes), ConnectionError> {
        let (session, began) = (request.session, mortar_sys::now());
        let is_late = || began.elapsed() >= SILENCE_MAX;
        let mut idle = match self.take_idle(backup, session) {
            Some(idle) => idle,
            None => Box::new(IdleConnection {
                connection: Connection::open_via(
                    self.view.dialer(),
                    None,
                    backup,
                    &set.volume,
                    session,
                    &is_late,
                )?,
                brick: backup.clone(),
                session,
                used_at: began,
            }),
        };
        let answer = idle.connection.exchange(request, &[], &is_late)?;
        self.keep_idle(idle);
        Ok(answer)
    }
}

/// Returns the data in a backup's reply to the read of `permit`, unless it has refused or failed.
fn data_of((reply, payload): (Box<Reply>, Bytes), permit: &ReadPermit) -> Option<Bytes> {
    let [result] = &reply.results[..] else {
        return None;
    };
    let Some(result::Ok::PayloadLen(len)) = result.ok else {
        return None;
    };
    let is_whole = u64::from(len) == permit.len || is_planted("trust-size-on-backup");
    let is_served = reply.status() == ReplyStatus::ReplyOk && result.errno == 0;
    (is_served && is_whole && len as usize == payload.len()).then_some(payload)
}
