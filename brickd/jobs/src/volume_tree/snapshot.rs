//! Reads the tree of a snapshot, in this pool or at the other site of geo-replication.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{GeoAnswer, GeoRead};
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{self, DirEntry, Extent, HealObjectStep, Seek, SnapshotRead};
use mortar_proto::registry::{FolderId, Snapshot};
use prost::Message;

use super::{Node, Tree, components, patches};

/// How often all replica sets are asked for an object, which may migrate meanwhile.
const SEARCHES_MAX: usize = 3;

/// Maximum number of reads in one request to the other site.
pub const READS_MAX: usize = 64;

type Reader = dyn Fn(Vec<GeoRead>) -> Result<Vec<GeoAnswer>, FsError> + Send + Sync;

/// Each call records in its node which replica set has answered.
#[derive(Clone)]
pub struct SnapshotTree {
    reader: Arc<Reader>,
    pub folder: FolderId,
    pub root: Gfid,
}

/// What a snapshot says about an object.
pub(super) enum Header {
    /// Its node has the replica set that has answered.
    Found(Node, Box<HealObjectStep>),
    Absent,
    Unreadable,
}

impl Header {
    pub fn found(self) -> Option<(Node, HealObjectStep)> {
        match self {
            Header::Found(node, header) => Some((node, *header)),
            Header::Absent | Header::Unreadable => None,
        }
    }
}

/// `sums` are the checksums of the data that the caller has.
pub(super) fn read_of(node: Node, what: What, sums: Vec<u8>) -> GeoRead {
    GeoRead {
        read: Some(SnapshotRead {
            gfid: Some(node.gfid),
            what: Some(what),
            ..SnapshotRead::default()
        }),
        home: SetIndex::to_home(node.home),
        sums,
    }
}

/// Returns the result in `answer`, and records in `node` where it has come from.
pub(super) fn result_of(answer: &mut GeoAnswer, node: &mut Node) -> Result<data::Result, FsError> {
    node.home = SetIndex::from_home(answer.home).or(node.home);
    answer.result.take().ok_or(FsError::Io)?.checked()
}

/// Answers ESTALE only if every set has the snapshot and lacks the object. Fails if a set is unavailable.
fn search(
    tree: &Tree,
    FolderId { number, id }: FolderId,
    request: GeoRead,
) -> Result<GeoAnswer, FsError> {
    let (read, layout) = (
        SnapshotRead {
            number,
            id,
            ..request.read.unwrap_or_default()
        },
        tree.layout()?,
    );
    let offset = if let Some(What::Data(extent)) = read.what {
        extent.offset
    } else {
        0
    };
    let likely =
        SetIndex::from_home(request.home).unwrap_or(layout.home_of(read.gfid.unwrap_or_default()));
    let searches = if layout.has_migrated() {
        SEARCHES_MAX
    } else {
        1
    };
    let (read, mut error) = (Op::SnapshotRead(read), FsError::Stale);
    for set in layout
        .sets()
        .filter(|it| *it == likely)
        .chain((0..searches).flat_map(|_| layout.sets()))
    {
        match tree.exchange_with(set, &read, &[]) {
            Ok((result, data)) => {
                return Ok(GeoAnswer {
                    result: Some(result),
                    home: SetIndex::to_home(Some(set)),
                    patches: patches::between(&request.sums, offset, &data),
                });
            }
            Err(FsError::Stale) => {}
            Err(FsError::Io) => error = FsError::Io,
            Err(down @ (FsError::TimedOut | FsError::SetDown | FsError::Again)) => {
                return Err(down);
            }
            Err(other) => {
                error = other;
                break;
            }
        }
    }
    if error == FsError::Stale && tree.layout()? != layout {
        return Err(FsError::Again);
    }
    Ok(GeoAnswer {
        result: Some(data::Result {
            errno: error.errno(),
            ..data::Result::default()
        }),
        ..GeoAnswer::default()
    })
}

impl SnapshotTree {
    pub fn new(tree: Tree, snapshot: &Snapshot) -> Self {
        let folder = snapshot.folder();
        Self::through(
            Arc::new(move |reads| {
                reads
                    .into_iter()
                    .map(|it| search(&tree, folder, it))
                    .collect()
            }),
            snapshot,
        )
    }

    pub fn through(reader: Arc<Reader>, snapshot: &Snapshot) -> Self {
        SnapshotTree {
            reader,
            folder: snapshot.folder(),
            root: snapshot.root(),
        }
    }

    /// Returns one answer for each read. Only an answer says EIO, so that no other failure passes for damage.
    pub fn ask_all(&self, reads: &[GeoRead]) -> Result<Vec<GeoAnswer>, FsError> {
        let mut answers = Vec::new();
        for batch in reads.chunks(READS_MAX) {
            match (self.reader)(batch.to_vec()) {
                Err(FsError::Io) => return Err(FsError::Again),
                replied => answers.extend(replied?),
            }
        }
        (answers.len() == reads.len())
            .then_some(answers)
            .ok_or(FsError::Again)
    }

    fn ask(&self, node: &mut Node, what: What) -> Result<(Answer, Bytes), FsError> {
        let mut answer = self
            .ask_all(&[read_of(*node, what, Vec::new())])?
            .pop()
            .ok_or(FsError::Io)?;
        Ok((
            result_of(&mut answer, node)?.ok.ok_or(FsError::Io)?,
            answer.patches.pop().unwrap_or_default().data.into(),
        ))
    }

    pub(super) fn headers(
        &self,
        nodes: impl Iterator<Item = Node> + Clone,
    ) -> Result<Vec<Header>, FsError> {
        let answers = self.ask_all(&Vec::from_iter(
            nodes
                .clone()
                .map(|it| read_of(it, What::Header(true), Vec::new())),
        ))?;
        nodes
            .zip(answers)
            .map(
                |(mut node, mut answer)| match result_of(&mut answer, &mut node) {
                    Err(FsError::Stale) => Ok(Header::Absent),
                    Err(FsError::Io) => Ok(Header::Unreadable),
                    result => Ok(HealObjectStep::decode(result?.into_bytes()?)
                        .ok()
                        .filter(|it| it.object.is_some())
                        .map_or(Header::Unreadable, |it| Header::Found(node, it.into()))),
                },
            )
            .collect()
    }

    /// Returns those of `names` that `directory` has, with their objects.
    pub(super) fn lookups(
        &self,
        mut directory: Node,
        names: &BTreeSet<Bytes>,
    ) -> Result<Vec<(Bytes, Node)>, FsError> {
        let mut found = Vec::new();
        for (name, mut answer) in names.iter().zip(
            self.ask_all(&Vec::from_iter(
                names
                    .iter()
                    .map(|it| read_of(directory, What::Name(it.clone()), Vec::new())),
            ))?,
        ) {
            let node = match result_of(&mut answer, &mut directory) {
                Err(FsError::NotFound) => continue,
                result => Node::of_entry(result?.into_page()?.entries.first().ok_or(FsError::Io)?),
            };
            found.push((
                name.clone(),
                Node {
                    home: node.home.or(directory.home),
                    ..node
                },
            ));
        }
        Ok(found)
    }

    /// Returns the names that have changed since the snapshot, or `None` if any may have.
    pub(super) fn changed_names(
        &self,
        mut directory: Node,
    ) -> Result<Option<BTreeSet<Bytes>>, FsError> {
        let (Answer::Readdir(page), _) = self.ask(&mut directory, What::ChangedNames(true))? else {
            return Err(FsError::Io);
        };
        Ok(page
            .end
            .then(|| page.entries.into_iter().map(|it| it.name).collect()))
    }

    fn ask_for_bytes(&self, node: &mut Node, what: What) -> Result<Bytes, FsError> {
        let (Answer::Bytes(bytes), _) = self.ask(node, what)? else {
            return Err(FsError::Io);
        };
        Ok(bytes)
    }

    /// Returns the directory at `path` below the snapshot's top.
    pub fn resolve(&self, path: &str) -> Result<Node, FsError> {
        components(path).try_fold(Node::new(self.root), |mut parent, name| {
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

    /// Fails if `directory` cannot be listed. The first page verifies all of it.
    pub(super) fn check_listing(&self, mut directory: Node) -> Result<(), FsError> {
        self.ask(&mut directory, What::List(0)).map(drop)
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
