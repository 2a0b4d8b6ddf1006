//! Sends each request of a conflict resolution to the replica set that stores its object. The
//! directories above a file in conflict may be in any set, and may migrate meanwhile.

use std::cell::RefCell;
use std::collections::HashMap;

use mortar_client::router::Router;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{GetAttr, SplitBrainWork};
use mortar_proto::locator::{Candidates, IfDown, Location, Locator, Passes, Reply};
use mortar_proto::routing_target;

use super::survivor::{OpReply, RemoteSurvivor, Survivor};

/// Maximum number of remembered locations. A forgotten one is searched for again.
const HOMES_MAX: usize = 1 << 16;

/// A whole volume, reached through one client session per replica set.
pub struct RoutedSurvivor<'a> {
    router: &'a Router,
    /// The locations that replies have named.
    homes: RefCell<HashMap<Gfid, SetIndex>>,
}

impl<'a> RoutedSurvivor<'a> {
    /// Creates a handle that sends each split-brain operation to the replica set that stores its
    /// object, through the sessions of `router`.
    pub fn new(router: &'a Router) -> Self {
        RoutedSurvivor {
            router,
            homes: RefCell::default(),
        }
    }

    fn home_of(&self, gfid: Gfid) -> SetIndex {
        let known = self.homes.borrow().get(&gfid).copied();
        known.unwrap_or_else(|| self.router.home_of(gfid))
    }

    /// Sends the split-brain operation `op` to the replica set that stores its object, and returns
    /// the reply. Fails with ESTALE if no set stores the object. `work` tags the request as part of
    /// a merge or of a conflict resolution, and `payload` is the data of a write.
    fn send(&self, work: SplitBrainWork, op: &OpKind, payload: &[u8]) -> Result<OpReply, FsError> {
        let target = routing_target(op).unwrap_or(Gfid::ROOT);
        let home = self.home_of(target);
        let candidates = || {
            let has_migrated = self.router.layout().is_some_and(|it| it.has_migrated());
            Ok(match has_migrated && !target.is_in_every_set() {
                true => Candidates {
                    sets: self.router.sets(),
                    passes: Passes::Several,
                },
                false => Candidates {
                    sets: vec![home],
                    passes: Passes::One,
                },
            })
        };
        let ask = |set, _| {
            let session = RemoteSurvivor(self.router.session_with(set)?);
            match session.call(work, op.clone(), payload) {
                Err(FsError::Stale) => Ok(Reply::Lacks),
                outcome => outcome.map(Reply::Here),
            }
        };
        let locator = Locator {
            likely: Some(home),
            if_down: IfDown::Wait,
        };
        match locator.search(candidates, ask)? {
            Location::Found(_, reply) => {
                self.remember_homes(&reply);
                Ok(reply)
            }
            Location::Absent => Err(FsError::Stale),
            Location::Unknown => Err(FsError::Again),
        }
    }

    fn remember_homes(&self, reply: &OpReply) {
        let mut homes = self.homes.borrow_mut();
        if homes.len() >= HOMES_MAX {
            homes.clear();
        }
        for object in &reply.result.objects {
            let gfid = object.gfid.filter(|it| !it.is_in_every_set());
            homes.extend(gfid.zip(SetIndex::from_home(object.home)));
        }
    }

    fn getattr(&self, work: SplitBrainWork, gfid: Option<Gfid>) -> Result<OpReply, FsError> {
        let get = GetAttr {
            gfid,
            ..GetAttr::default()
        };
        self.send(work, &OpKind::Getattr(get), &[])
    }
}

impl Survivor for RoutedSurvivor<'_> {
    fn call(
        &self,
        work: SplitBrainWork,
        mut op: OpKind,
        payload: &[u8],
    ) -> Result<OpReply, FsError> {
        if let OpKind::Rename(rename) = &mut op
            && self.router.layout().is_some()
        {
            // This finds the destination's current set.
            self.getattr(work, rename.to_parent)?;
            rename.to_home = SetIndex::to_home(rename.to_parent.map(|it| self.home_of(it)));
        }
        let reply = self.send(work, &op, payload)?;
        match (op, reply.result.objects.first()) {
            // A pointer records only the gfid and the file type of its object.
            (OpKind::Lookup(_), Some(found)) if found.elsewhere => self.getattr(work, found.gfid),
            _ => Ok(reply),
        }
    }
}
