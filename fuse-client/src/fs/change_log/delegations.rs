//! The delegations of one session, and when each is requested and returned. Recalls arrive in the overlay.

use std::sync::Arc;

use mortar_client::lease::Overlay;
use mortar_common::placement::policy::{
    Depth, LocalEntries, NewKind, ParentInfo, PlacementPolicy, place_new,
};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Begins, DefaultAcl, Delegate, DelegationTerms, Object, Presence};
use mortar_proto::delegation::DELEGATIONS_MAX;
use mortar_proto::lease::LeaseKey;
use mortar_sys::HashMap;

use super::entries::Entries;
use super::prediction::Prediction;

/// A delegation is returned after this long without a change.
const IDLE_MS: u64 = 1_000;
/// The same, while the session has more than half of its maximum.
const CROWDED_IDLE_MS: u64 = 100;
/// Idle delegations are returned at most this often, so that one request has many.
const SWEEP_INTERVAL_MS: u64 = 100;
/// A refused request is not repeated for this long.
const RETRY_AFTER_MS: u64 = 500;
/// Maximum number of refusals that are remembered. With more, no delegation is requested.
const REFUSALS_MAX: usize = 32;
/// No longer target of a symlink is logged. XFS stores no more, and such a brick may join under a delegation.
const LOGGED_TARGET_BYTES_MAX: u32 = 1023;

#[derive(Debug, Default)]
struct Delegation {
    /// `None` while the request is in flight. Its link count includes the subdirectories that this mount may
    /// have added since.
    terms: Option<DelegationTerms>,
    last_entry: u64,
    used_ms: u64,
    /// The entries created under it. The primary's count lags behind the log.
    created: LocalEntries,
    /// Shared with the FUSE requests that have logged a change, until their replies are written.
    pin: Arc<()>,
}

pub enum Standing {
    Held,
    /// It may be requested.
    Available,
    Unavailable,
}

#[derive(Debug, Default)]
pub struct Delegations {
    held: HashMap<Gfid, Delegation>,
    /// The time of the next request, for one directory or for all.
    refused: HashMap<Option<Gfid>, u64>,
    /// The `Overlay::total_recalls` that have been answered. `None` until the session may have a delegation.
    answered: Option<u64>,
    /// Until then the kernel may cache an effect of the log that no key covers.
    pub uncovered_until_ms: u64,
    swept_ms: u64,
}

impl Delegation {
    /// Returns `hints`, the primary's advice on where to place new files and subdirectories of
    /// `directory`, updated for the entries that this mount has created there under its delegation
    /// (the right to change the directory without waiting for the primary).
    fn correct(&self, directory: Gfid, hints: Begins) -> Begins {
        let policy = self
            .terms
            .as_ref()
            .and_then(|it| PlacementPolicy::parse(&it.placement))
            .unwrap_or_default();
        let parent = ParentInfo {
            depth: Depth::Deeper,
            policy,
            spill_over: None,
            slot: directory.slot(),
            entries: self.created,
            recent_file_bytes: 0,
        };
        // The code for the directory's own set is the lowest.
        let code = |kind, hint: u32| hint.max(place_new(&parent, kind).code(parent.slot));
        Begins {
            files: code(NewKind::File, hints.files),
            folders: code(NewKind::Directory, hints.folders),
            ..hints
        }
    }
}

fn target_bytes_max(terms: &DelegationTerms) -> u32 {
    match terms.target_bytes_max {
        0 => LOGGED_TARGET_BYTES_MAX,
        stated => stated.min(LOGGED_TARGET_BYTES_MAX),
    }
}

/// Returns whether another subdirectory is certain to stay within the link limit in `terms`, the
/// conditions under which the primary lets this mount change the directory locally. The link count
/// of `parent` already includes the new subdirectory, or is 1 if the volume does not count
/// subdirectories.
fn fits_subdirectory(terms: &DelegationTerms, parent: &Object) -> bool {
    match (terms.links_max, terms.links) {
        (0, _) => true,
        (max, 0) => (2..=max).contains(&parent.nlink),
        (max, links) => links < max,
    }
}

/// Gives the new `object` what it inherits from the default `acl` of its directory.
fn inherit_acl(object: &mut Object, acl: DefaultAcl) {
    object.mode &= !0o777 | acl.permissions;
    if acl.is_extended {
        object.presence |= Presence::AclAccess as u32;
    }
    if object.is_dir() {
        object.presence |= Presence::AclDefault as u32;
    }
}

impl Delegations {
    /// Schedules all directory delegations (rights to change a directory without waiting for the
    /// primary) to be given back to the primary, including those that a previous client process of
    /// this mount has held.
    pub fn surrender(&mut self, overlay: &mut Overlay) {
        self.answered.get_or_insert(overlay.total_recalls);
        overlay.total_recalls += 1;
        overlay.delegated.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    fn owes_all(&self, overlay: &Overlay) -> bool {
        self.answered.is_some_and(|it| it != overlay.total_recalls)
    }

    pub fn standing(&self, directory: Gfid, overlay: &Overlay, now_ms: u64) -> Standing {
        let is_refused = || {
            [None, Some(directory)]
                .iter()
                .any(|it| self.refused.get(it).is_some_and(|it| now_ms < *it))
        };
        match self.held.get(&directory) {
            Some(it)
                if it.terms.is_some()
                    && overlay.delegated.contains(&LeaseKey::write(directory)) =>
            {
                Standing::Held
            }
            None if self.held.len() < DELEGATIONS_MAX
                && !self.owes_all(overlay)
                && !is_refused() =>
            {
                Standing::Available
            }
            Some(_) | None => Standing::Unavailable,
        }
    }

    /// Records that this mount is about to request the delegation of `directory`, the right to
    /// change it without waiting for the primary. Call it before the request is sent, because a
    /// recall may overtake the grant.
    pub fn record_request(&mut self, directory: Gfid, overlay: &mut Overlay) -> &mut Self {
        self.answered.get_or_insert(overlay.total_recalls);
        overlay.delegated.insert(LeaseKey::write(directory));
        self.held.insert(directory, Delegation::default());
        self
    }

    pub fn record_grant(&mut self, directory: Gfid, terms: &DelegationTerms, now_ms: u64) {
        self.held.insert(
            directory,
            Delegation {
                terms: Some(terms.clone()),
                used_ms: now_ms,
                ..Delegation::default()
            },
        );
    }

    pub fn record_refusal(
        &mut self,
        directory: Gfid,
        error: FsError,
        overlay: &mut Overlay,
        now_ms: u64,
    ) {
        self.held.remove(&directory);
        overlay.delegated.remove(&LeaseKey::write(directory));
        self.refused.retain(|_, it| now_ms < *it);
        let is_local = error == FsError::Busy && self.refused.len() < REFUSALS_MAX;
        self.refused
            .insert(is_local.then_some(directory), now_ms + RETRY_AFTER_MS);
    }

    /// Records that `directory` may have got another subdirectory.
    pub fn record_subdirectory(&mut self, directory: Gfid) {
        let terms = self
            .held
            .get_mut(&directory)
            .and_then(|it| it.terms.as_mut());
        if let Some(terms) = terms.filter(|it| it.links > 0) {
            terms.links = terms.links.saturating_add(1);
        }
    }

    /// Checks a create that is about to be logged against the limits of its parent directory's
    /// delegation (the right to change it without waiting for the primary), and completes its
    /// predicted attributes. A new directory is delegated too. Returns `None` if the parent is not
    /// delegated or a limit is reached. Accepts a link if the peers can log it, and any other kind of
    /// change as it is.
    pub fn admit(&mut self, change: &mut Prediction, overlay: &mut Overlay) -> Option<()> {
        if let Op::Link(link) = &change.op {
            let terms = self.held.get(&link.parent?)?.terms.as_ref()?;
            return terms.logs_links.then_some(());
        }
        let (Op::Create(create), [object, parent]) = (&mut change.op, &mut change.objects[..])
        else {
            return Some(());
        };
        let (gfid, directory) = object.gfid.zip(parent.gfid)?;
        let terms = self.held.get(&directory)?.terms.as_ref()?;
        if object.is_symlink() && object.size > target_bytes_max(terms).into() {
            return None;
        }
        if parent.presence & Presence::AclDefault as u32 != 0 && !object.is_symlink() {
            inherit_acl(object, terms.default_acl?);
            create.mode = object.mode;
        }
        if object.is_dir() {
            if !fits_subdirectory(terms, parent) || self.held.len() >= DELEGATIONS_MAX {
                return None;
            }
            let terms = DelegationTerms {
                links: object.nlink,
                ..terms.clone()
            };
            self.record_subdirectory(directory);
            self.record_request(gfid, overlay)
                .record_grant(gfid, &terms, 0);
            object.presence |= if terms.is_inherited {
                Presence::User as u32
            } else {
                0
            };
            object.begins = parent.begins.map(|of_parent| {
                let hints = Begins {
                    covers_unnamed: of_parent.covers_unnamed,
                    ..Begins::default()
                };
                self.held[&gfid].correct(gfid, hints)
            });
        }
        let held = self.held.get_mut(&directory)?;
        held.created.add(if object.is_dir() {
            NewKind::Directory
        } else {
            NewKind::File
        });
        parent.begins = parent.begins.map(|it| held.correct(directory, it));
        Some(())
    }

    /// Records that `change`, the log entry `number`, uses the delegations of its directories (the
    /// rights to change them without waiting for the primary). Returns a guard that keeps the
    /// delegation of its first directory from being given back, or `None` if that delegation is not
    /// held.
    pub fn record_use(&mut self, change: &Prediction, number: u64, now_ms: u64) -> Option<Arc<()>> {
        for directory in change.directories.into_iter().chain(change.objects[0].gfid) {
            self.held
                .entry(directory)
                .and_modify(|it| (it.last_entry, it.used_ms) = (number, now_ms));
        }
        Some(self.held.get(&change.directories[0])?.pin.clone())
    }

    /// Returns the request that gives idle or recalled directory delegations (rights to change a
    /// directory locally) back to the primary, or `None` if none can be given back now. Log
    /// `entries` that must be sent before a delegation is given back become due at once.
    pub fn next_return(
        &mut self,
        entries: &mut Entries,
        overlay: &mut Overlay,
        now_ms: u64,
    ) -> Option<Delegate> {
        if entries.has_inherited() && !mortar_sys::is_planted("return-inherited-delegations") {
            return None;
        }
        if now_ms >= self.swept_ms + SWEEP_INTERVAL_MS {
            self.swept_ms = now_ms;
            let idle_ms = if self.held.len() > DELEGATIONS_MAX / 2 {
                CROWDED_IDLE_MS
            } else {
                IDLE_MS
            };
            for (directory, _) in self
                .held
                .iter()
                .filter(|it| it.1.terms.is_some() && now_ms >= it.1.used_ms + idle_ms)
            {
                overlay.delegated.remove(&LeaseKey::write(*directory));
            }
        }
        let mut returned = Vec::new();
        if self.has_recalled(overlay) {
            let recalled = self
                .held
                .iter()
                .filter(|it| !overlay.delegated.contains(&LeaseKey::write(*it.0)));
            returned.extend(
                recalled
                    .filter(|(_, it)| {
                        entries.hurry(it.last_entry).is_none()
                            && it.terms.is_some()
                            && Arc::strong_count(&it.pin) == 1
                    })
                    .map(|it| *it.0),
            );
        }
        let returns_all = self.owes_all(overlay) && returned.len() == self.held.len();
        (now_ms >= self.uncovered_until_ms && (returns_all || !returned.is_empty())).then_some(
            Delegate {
                directory: None,
                returned,
                returns_all,
            },
        )
    }

    /// Returns whether this mount holds a directory delegation (the right to change a directory
    /// locally) that it no longer uses, and has yet to give back to the primary.
    pub fn has_recalled(&self, overlay: &Overlay) -> bool {
        self.held.len() > overlay.delegated.len()
    }

    pub fn record_return(&mut self, op: &Delegate, overlay: &Overlay) {
        op.returned.iter().for_each(|it| _ = self.held.remove(it));
        if op.returns_all {
            self.answered = Some(overlay.total_recalls);
        }
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::{Create, Time};

    use super::*;

    const PARENT: Gfid = Gfid { hi: 9, lo: 1 };

    fn granted(terms: DelegationTerms) -> Delegations {
        let mut delegations = Delegations::default();
        delegations.record_grant(PARENT, &terms, 0);
        delegations
    }

    /// Returns whether `new` may be logged in a directory whose subdirectories the volume does not count.
    fn admits(delegations: &mut Delegations, new: Object) -> bool {
        let parent = Object {
            gfid: Some(PARENT),
            mode: libc::S_IFDIR,
            nlink: 1,
            ..Object::default()
        };
        let mut change = Prediction {
            op: Op::Create(Create::default()),
            time: Time::default(),
            directories: [PARENT; 2],
            objects: vec![new, parent],
            names: Vec::new(),
        };
        delegations
            .admit(&mut change, &mut Overlay::default())
            .is_some()
    }

    fn directory(lo: u64) -> Object {
        Object {
            gfid: Some(Gfid { hi: 8, lo }),
            mode: libc::S_IFDIR,
            nlink: 2,
            ..Object::default()
        }
    }

    #[test]
    fn logged_and_sent_subdirectories_count_towards_the_link_limit() {
        let mut delegations = granted(DelegationTerms {
            links_max: 65_000,
            links: 64_997,
            ..DelegationTerms::default()
        });
        delegations.record_subdirectory(PARENT);
        let admitted = [1, 2, 3].map(|it| admits(&mut delegations, directory(it)));
        assert_eq!(admitted, [true, true, false]);
    }

    #[test]
    fn an_unknown_link_count_admits_no_subdirectory() {
        let mut delegations = granted(DelegationTerms {
            links_max: 65_000,
            ..DelegationTerms::default()
        });
        delegations.record_subdirectory(PARENT);
        assert!(!admits(&mut delegations, directory(1)));
    }

    #[test]
    fn a_symlink_is_logged_only_if_the_bricks_can_store_it() {
        for (stated, longest) in [(0, 1023), (500, 500), (4095, 1023)] {
            let mut delegations = granted(DelegationTerms {
                target_bytes_max: stated,
                ..DelegationTerms::default()
            });
            let admitted = [longest, longest + 1].map(|size| {
                let mode = libc::S_IFLNK;
                admits(
                    &mut delegations,
                    Object {
                        mode,
                        size,
                        ..directory(1)
                    },
                )
            });
            assert_eq!(admitted, [true, false]);
        }
    }
}
