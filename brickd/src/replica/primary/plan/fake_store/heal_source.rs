//! The reads with which a migration copies an object out of a [`FakeStore`].

use std::collections::HashMap;

use mortar_common::Gfid;
use mortar_proto::data::{HealObjectStep, Xattr};

use super::FakeStore;
use crate::brick::{BrickError, HealSource, Store};

impl HealSource for FakeStore {
    fn heal_object(&self, gfid: Gfid) -> Result<HealObjectStep, BrickError> {
        Ok(HealObjectStep {
            object: Some(self.object(gfid)?),
            target: self.read_link(gfid)?,
            ..HealObjectStep::default()
        })
    }

    fn next_extent(&self, gfid: Gfid, offset: u64) -> Result<Option<(u64, u64, bool)>, BrickError> {
        let size = self.object(gfid)?.size;
        Ok((offset < size).then(|| (offset, size - offset, false)))
    }

    fn set_aside_orphans(&self) -> Result<usize, BrickError> {
        unreachable!("this store is never forced to serve")
    }

    fn orphans(&self) -> Result<Vec<Gfid>, BrickError> {
        let nodes = self.nodes();
        let orphans = nodes.iter().filter(|(_, node)| node.object.nlink == 0);
        Ok(orphans.map(|(gfid, _)| *gfid).collect())
    }

    fn host_labels(&self, _: Gfid) -> Result<Vec<Xattr>, BrickError> {
        unreachable!("only a heal reads labels")
    }

    fn checksum(&self, _: Gfid, _: u64, _: u64) -> Result<u64, BrickError> {
        unreachable!("only a heal or a scrub reads checksums")
    }

    fn drop_page_cache(&self, _: Gfid, _: u64, _: u64) {}

    fn find_paths(&self, _: &[Gfid], _: usize) -> HashMap<Gfid, String> {
        Default::default()
    }

    fn each_handle(
        &self,
        _: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), BrickError> {
        self.gfids().into_iter().all(each);
        Ok(())
    }
}
