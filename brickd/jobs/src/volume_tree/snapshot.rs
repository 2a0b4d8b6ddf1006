//! Reads the tree of a snapshot, in this pool or at the other site of geo-replication.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::control::{GeoAnswer, GeoRead};
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{self, DirEntry, Extent, HealObjectStep, Seek, SnapshotRead};
use mortar_proto::locator::{IfDown, Location, Locator, Reply};
use mortar_proto::registry::{FolderId, Snapshot};
use prost::Message;

use super::{Node, Tree, all_sets, components, patches};

/// Maximum number of reads in one request to the other site.
pub const READS_MAX: usize = 64;

type Reader = dyn Fn(Vec<GeoRead>) -> Result<Vec<GeoAnswer>, FsError> + Send + Sync;

/// The files of one snapshot. A method that takes a mutable node records in it which replica set has answered.
#[derive(Clone)]
pub struct SnapshotTree {
    reader: Arc<Reader>,
    /// The number and id under which the replica sets store the snapshot.
    pub folder: FolderId,
    /// The top directory of the snapshot.
    pub root: Gfid,
}

/// What a snapshot says about an object.
pub(super) enum Header {
    /// The object's attributes and xattrs, with the replica set that has them.
    Found(Node, Box<HealObjectStep>),
    /// The snapshot does not have the object.
    Absent,
    /// The object is damaged on every replica.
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

/// Returns the request that reads `what` of `node`. `sums` are the checksums of the data that the caller
/// already has, which the answer then omits.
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

/// Returns the result in `answer`, the reply to a snapshot read, and records in `node` which
/// replica set has sent it.
pub(super) fn result_of(answer: &mut GeoAnswer, node: &mut Node) -> Result<data::Result, FsError> {
    node.home = SetIndex::from_home(answer.home).or(node.home);
    answer.result.take().ok_or(FsError::Io)?.checked()
}

/// Sends `request` to the replica set that has its object in the snapshot `folder`. The answer is ESTALE only
/// if every set has the snapshot and lacks the object. Fails if that is unknown.
fn search(tree: &Tree, folder: FolderId, request: GeoRead) -> Result<GeoAnswer, FsError> {
    let read = SnapshotRead {
        number: folder.number,
        id: folder.id,
        ..request.read.unwrap_or_default()
    };
    let offset = match read.what {
        Some(What::Data(extent)) => extent.offset,
        _ => 0,
    };
    let placed = tree.layout()?.home_of(read.gfid.unwrap_or_default());
    let locator = Locator {
        likely: SetIndex::from_home(request.home).or(Some(placed)),
        if_down: IfDown::Skip,
    };
    let read = Op::SnapshotRead(read);
    let mut if_absent = FsError::Stale;
    let mut if_unknown = FsError::Again;
    let ask = |set, _| {
        Ok(match tree.exchange_with(set, &read, &[]) {
            Err(FsError::Stale) => Reply::Lacks,
            // The set's part of the snapshot is damaged, but another set may have the object.
            Err(FsError::Io) => {
                if_absent = FsError::Io;
                Reply::Lacks
            }
            Err(down @ (FsError::TimedOut | FsError::SetDown | FsError::Again)) => {
                if_unknown = down;
                Reply::Down
            }
            outcome => Reply::Here(outcome),
        })
    };
    let error = match locator.search(|| tree.layout().map(|it| all_sets(&it)), ask)? {
        Location::Found(set, Ok((result, data))) => {
            return Ok(GeoAnswer {
                result: Some(result),
                home: SetIndex::to_home(Some(set)),
                patches: patches::between(&request.sums, offset, &data),
            });
        }
        Location::Found(_, Err(error)) => error,
        Location::Absent => if_absent,
        Location::Unknown => return Err(if_unknown),
    };
    Ok(GeoAnswer {
        result: Some(data::Result {
            errno: error.errno(),
            ..data::Result::default()
        }),
        ..GeoAnswer::default()
    })
}

impl SnapshotTree {
    /// Returns a read-only view of the files in `snapshot`, which belongs to the volume of `tree`.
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

    /// Returns a read-only view of the files in `snapshot`. `reader` executes its reads, for
    /// example at another site.
    pub fn through(reader: Arc<Reader>, snapshot: &Snapshot) -> Self {
        SnapshotTree {
            reader,
            folder: snapshot.folder(),
            root: snapshot.root(),
        }
    }

    /// Executes `reads`, and returns one answer for each. The call itself never fails with EIO, so that only
    /// an answer can report damage.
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

    /// Returns the names in `directory` that have changed since the snapshot. Returns `None` if no
    /// complete list is available, so that any name may have changed.
    pub(super) fn changed_names(
        &self,
        directory: Node,
    ) -> Result<Option<BTreeSet<Bytes>>, FsError> {
        let entries = self.changed_entries(directory)?;
        Ok(entries.map(|all| all.into_iter().map(|it| it.name).collect()))
    }

    /// Returns the entries of `directory` that have changed since the snapshot, each in one or more
    /// of its earlier states. Returns `None` if no complete list is available.
    pub(super) fn changed_entries(
        &self,
        mut directory: Node,
    ) -> Result<Option<Vec<DirEntry>>, FsError> {
        let (Answer::Readdir(page), _) = self.ask(&mut directory, What::ChangedNames(true))? else {
            return Err(FsError::Io);
        };
        Ok(page.end.then_some(page.entries))
    }

    /// Returns the entry `name` of `directory`, if it has one.
    pub(super) fn entry(
        &self,
        mut directory: Node,
        name: &Bytes,
    ) -> Result<Option<DirEntry>, FsError> {
        match self.ask(&mut directory, What::Name(name.clone())) {
            Ok((Answer::Readdir(mut page), _)) => page.entries.pop().map(Some).ok_or(FsError::Io),
            Err(FsError::NotFound) => Ok(None),
            other => other.and(Err(FsError::Io)),
        }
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

    /// Fails if `directory` cannot be listed. Reading the first page suffices, because that
    /// verifies the whole listing.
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
    pub(super) fn next_data(&self, file: &mut Node, offset: u64) -> Result<u64, FsError> {
        self.next_data_in(file, offset..u64::MAX)
    }

    /// Returns the first offset in `range` that is not known to be in a hole, or else one beyond it.
    pub(super) fn next_data_in(&self, file: &mut Node, range: Range<u64>) -> Result<u64, FsError> {
        let mut offset = range.start;
        while offset < range.end {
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
        Ok(offset)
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
