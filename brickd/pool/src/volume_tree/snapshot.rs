//! Reads the tree of a snapshot.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{DirEntry, Extent, HealObjectStep, Seek, SnapshotRead};
use mortar_proto::registry::Snapshot;
use prost::Message;

use super::{Node, Tree, components};

/// How often all replica sets are asked for an object, which may migrate meanwhile.
const SEARCHES_MAX: usize = 3;

/// Each call records in its node which replica set has answered.
pub struct SnapshotTree {
    pub tree: Tree,
    pub snapshot: Snapshot,
}

impl SnapshotTree {
    /// Fails with ESTALE only if every set has the snapshot and lacks the object.
    fn ask(&self, node: &mut Node, what: What) -> Result<(Answer, Bytes), FsError> {
        let read = Op::SnapshotRead(SnapshotRead {
            number: self.snapshot.number,
            id: self.snapshot.id,
            gfid: Some(node.gfid),
            what: Some(what),
        });
        let (layout, mut error) = (self.tree.layout()?, FsError::Stale);
        let likely = node.home.into_iter().chain([layout.home_of(node.gfid)]);
        for set in likely.chain((0..SEARCHES_MAX).flat_map(|_| layout.sets())) {
            match self.tree.exchange_with(set, &read, &[]) {
                Err(FsError::Stale) => {}
                Err(FsError::Io) => error = FsError::Io,
                reply => {
                    node.home = Some(set);
                    return reply.and_then(|it| Ok((it.0.ok.ok_or(FsError::Io)?, it.1)));
                }
            }
        }
        Err(error)
    }

    fn ask_for_bytes(&self, node: &mut Node, what: What) -> Result<Bytes, FsError> {
        let (Answer::Bytes(bytes), _) = self.ask(node, what)? else {
            return Err(FsError::Io);
        };
        Ok(bytes)
    }

    /// Returns the directory at `path` below the snapshot's top.
    pub fn resolve(&self, path: &str) -> Result<Node, FsError> {
        components(path).try_fold(Node::new(self.snapshot.root()), |mut parent, name| {
            let (Answer::Readdir(page), _) =
                self.ask(&mut parent, What::Name(name.to_owned().into()))?
            else {
                return Err(FsError::Io);
            };
            page.entries
                .first()
                .filter(|it| it.is_dir())
                .map(Node::of_entry)
                .ok_or(FsError::NotDirectory)
        })
    }

    pub(super) fn header(&self, node: &mut Node) -> Result<HealObjectStep, FsError> {
        HealObjectStep::decode(self.ask_for_bytes(node, What::Header(true))?)
            .map_err(|_| FsError::Io)
    }

    /// Calls `visit` with each entry of `directory` and its object, until it fails.
    pub fn each_entry(
        &self,
        mut directory: Node,
        mut visit: impl FnMut(&DirEntry, Node) -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        let mut last = (0, Bytes::new());
        loop {
            let (Answer::Readdir(page), _) = self.ask(&mut directory, What::List(last.0))? else {
                return Err(FsError::Io);
            };
            let after = last.clone();
            for entry in page
                .entries
                .iter()
                .filter(|it| (it.hash, &it.name) > (after.0, &after.1))
            {
                let node = Node::of_entry(entry);
                visit(
                    entry,
                    Node {
                        home: node.home.or(directory.home),
                        ..node
                    },
                )?;
                last = (entry.hash, entry.name.clone());
            }
            if page.end || last == after {
                return page.end.then_some(()).ok_or(FsError::Io);
            }
        }
    }

    pub(super) fn read(&self, file: &mut Node, offset: u64, len: u64) -> Result<Bytes, FsError> {
        Some(self.ask(file, What::Data(Extent { offset, len }))?.1)
            .filter(|it| it.len() as u64 == len)
            .ok_or(FsError::Io)
    }

    /// Returns the first offset from `offset` on that is not known to be in a hole.
    pub(super) fn next_data(&self, file: &mut Node, mut offset: u64) -> Result<u64, FsError> {
        loop {
            match self.ask(
                file,
                What::Seek(Seek {
                    offset,
                    ..Seek::default()
                }),
            ) {
                Ok((Answer::Offset(found), _)) => return Ok(found),
                Ok((Answer::Count(next), _)) if next > offset => offset = next,
                Err(FsError::NoDevice) => return Ok(u64::MAX),
                other => return other.and(Err(FsError::Io)),
            }
        }
    }

    /// Returns the offsets of the blocks that have changed since the snapshot, within
    /// [`mortar_proto::snapshots::SEARCH_BYTES`] of `offset`. Returns `None` if even the attributes are unchanged.
    pub(super) fn changes(
        &self,
        file: &mut Node,
        offset: u64,
    ) -> Result<Option<Vec<u64>>, FsError> {
        match self.ask_for_bytes(file, What::Changes(offset)) {
            Err(FsError::NoAttribute) => Ok(None),
            bytes => Ok(Some(
                bytes?
                    .as_chunks()
                    .0
                    .iter()
                    .copied()
                    .map(u64::from_le_bytes)
                    .collect(),
            )),
        }
    }
}
