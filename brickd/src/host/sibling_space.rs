//! Answers statfs for all of a volume's primaries on this host, so that `df` needs one request per host.

use std::sync::Arc;

use brickd_distribute::Distributor;
use brickd_replica::{NotServed, RequestHandler};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, Request, SetSpace, SiblingSpace};
use prost::Message;

use super::BrickHost;

/// Passes requests to `brick`, and adds the figures of the volume's other bricks on `host`.
pub struct WithSiblings<'a> {
    /// The brick that the client has addressed.
    pub brick: &'a Distributor,
    /// Its host.
    pub host: &'a BrickHost,
}

impl WithSiblings<'_> {
    #[cold]
    fn space(&self) -> SiblingSpace {
        let volume = self.brick.replica().setting().volume;
        let running = self.host.lock_running();
        let is_sibling = |it: &&Arc<Distributor>| it.replica().setting().volume == volume;
        let siblings = Vec::from_iter(running.values().filter(is_sibling).cloned());
        drop(running);
        let sets = siblings.iter().filter_map(|it| {
            Some(SetSpace {
                set: it.index().0,
                space: Some(it.replica().space_of_set()?),
            })
        });
        SiblingSpace {
            sets: sets.collect(),
        }
    }
}

impl RequestHandler for WithSiblings<'_> {
    fn layout_version(&self) -> u64 {
        self.brick.layout_version()
    }

    fn owns(&self, gfid: Gfid, object: &data::Object) -> bool {
        self.brick.owns(gfid, object)
    }

    fn handle(
        &self,
        request: &Request,
        input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed> {
        let results = self.brick.handle(request, input, output)?;
        if matches!(request.ops[..], [Op { op: Some(OpKind::Statfs(it)) }] if it.with_siblings) {
            output.extend(self.space().encode_to_vec());
        }
        Ok(results)
    }
}
