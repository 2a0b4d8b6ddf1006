//! `volume check`: pages through the objects of every in-sync brick and compares the replicas. An
//! apparent mismatch is rechecked before it is reported. Then the references between replica sets
//! are checked (`sets`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use brickd_repair::check::{LinkCounts, LinkSums, NestingGraph, PageMerger, PointerSums, Row};
use futures::future::try_join_all;
use mortar_common::Gfid;
use mortar_common::placement::{Layout, SetIndex};
use mortar_proto::control::{
    BrickState, CheckAsk, CheckCursor, CheckFinding, CheckOrder, CheckPage, CheckRequest,
    CheckedBrick, CheckedObject, CopyRole, Done, VolumeCheckReply,
};
use mortar_proto::registry::{Peer, View, Volume, VolumeStatus};
use tokio::sync::mpsc::{Sender, channel};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{AdminService, Refusal};
use cross_set::CrossSetCheck;

mod cross_set;

/// The reply stream of a volume check: progress reports, then the final result.
pub(super) type CheckReplyStream = ReceiverStream<Result<VolumeCheckReply, Status>>;

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum delay between two rechecks of a suspect object. In-flight changes are also waited for.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive rechecks with an identical result after which a mismatch is reported.
const CONFIRMATIONS: u32 = 3;
/// Maximum wait for in-flight changes. A replica whose disk stalls for longer is evicted.
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_secs(60);
const IN_FLIGHT_POLL: Duration = Duration::from_millis(50);
/// Number of rechecks after which an object that keeps changing is skipped.
const RECHECKS_MAX: u32 = 10;
/// Maximum number of objects rechecked per request and in total. Further suspects are reported
/// without a recheck.
const RECHECK_BATCH: usize = 256;
const SUSPECTS_MAX: usize = 10_000;
/// Maximum number of findings listed in a report.
const FINDINGS_MAX: usize = 1_000;
/// Maximum number of link-count passes: the first covers all objects in suspect hash cells, the
/// others only the remaining mismatches.
const LINK_COUNT_PASSES_MAX: usize = 4;

impl AdminService {
    /// Spawns a consistency check of volume `name` and returns its stream of progress reports and
    /// final result. Dropping the stream cancels the check.
    pub(super) fn check_volume(&self, name: String) -> CheckReplyStream {
        let (sender, incoming) = channel(1);
        let admin = self.clone();
        mortar_sys::task::spawn(async move {
            let listener = sender.clone();
            let checked = async {
                let outcome = admin.run_volume_check(&name, &sender).await;
                let reply = outcome.unwrap_or_else(|Refusal(message)| VolumeCheckReply {
                    done: Some(Done {
                        failed: true,
                        message,
                    }),
                    ..VolumeCheckReply::default()
                });
                let last = VolumeCheckReply { end: true, ..reply };
                // A client that has disconnected needs no reply.
                let _ = sender.send(Ok(last)).await;
            };
            tokio::select! {
                () = checked => {}
                () = listener.closed() => {}
            }
        });
        ReceiverStream::new(incoming)
    }

    async fn run_volume_check(
        &self,
        name: &str,
        sender: &Sender<Result<VolumeCheckReply, Status>>,
    ) -> Result<VolumeCheckReply, Refusal> {
        let volume = self.volume(name)?;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!("Volume {name} is not started")));
        }
        let view = self.registry.view();
        let states = self.brick_states(&view, name).await;
        let mut report = VolumeCheckReply {
            done: Some(Done::default()),
            ..VolumeCheckReply::default()
        };
        let layout = volume.layout().map_err(Refusal::new)?;
        let mut cross_set = CrossSetCheck::new(self, name, &layout);
        for set in &volume.sets {
            let mut sides = Vec::new();
            for brick in &set.bricks {
                match start_brick_scan(&view, &volume, *brick, &states) {
                    Ok(side) => sides.push(side),
                    Err(finding) => report.add([finding]),
                }
            }
            let all_in_sync = sides.len() == set.bricks.len();
            let bricks = sides.iter().map(|side| side.name.clone()).collect();
            let mut check = Check {
                admin: self,
                volume: name,
                scans: sides,
                bricks,
                layout: &layout,
                report: &mut report,
                report_progress: sender,
                last_progress: mortar_sys::now(),
            };
            check.run(all_in_sync).await?;
            let sides = check.scans;
            if let Some(side) = sides.iter().find(|side| side.is_primary) {
                cross_set.add(side);
            }
            report
                .bricks
                .extend(sides.into_iter().map(|side| side.counted));
        }
        if cross_set.sets() == volume.sets.len() {
            cross_set.run(&mut report).await?;
            let states = states.values().collect();
            report.add(self.audit_quotas(&view, &volume, states).await?);
        }
        Ok(report)
    }
}

/// Adds findings to a check report, counting all of them but listing at most `FINDINGS_MAX`.
trait Findings {
    fn add(&mut self, findings: impl IntoIterator<Item = CheckFinding>);
}

impl Findings for VolumeCheckReply {
    fn add(&mut self, findings: impl IntoIterator<Item = CheckFinding>) {
        for finding in findings {
            self.total += 1;
            if self.findings.len() < FINDINGS_MAX {
                self.findings.push(finding);
            }
        }
    }
}

/// An in-sync brick under check, with the totals accumulated for it.
struct BrickScan {
    brick: u64,
    peer: Peer,
    /// HOST:/PATH.
    name: String,
    is_primary: bool,
    counted: CheckedBrick,
    links: LinkSums,
    pointers: PointerSums,
    nesting: NestingGraph,
}

/// Returns the initial `volume check` state for brick `id`, without scanning anything yet. If
/// `states` does not show the brick as an online primary or backup, or the registry does not know
/// it, returns a finding that says so.
fn start_brick_scan(
    view: &View,
    volume: &Volume,
    id: u64,
    states: &HashMap<u64, BrickState>,
) -> Result<BrickScan, CheckFinding> {
    let brick = volume.bricks.iter().find(|brick| brick.id == id);
    let peer = brick.and_then(|brick| view.peers.get(&brick.peer));
    let (Some(brick), Some(peer)) = (brick, peer) else {
        return Err(CheckFinding {
            what: format!("the registry has no host or path for brick {id:016x}"),
            ..CheckFinding::default()
        });
    };
    let name = format!("{}:{}", peer.host, brick.path);
    let state = states.get(&id);
    let role = state.filter(|state| state.online).map(BrickState::role);
    if matches!(role, Some(CopyRole::CopyPrimary | CopyRole::CopyBackup)) {
        return Ok(BrickScan {
            brick: id,
            peer: peer.clone(),
            name,
            is_primary: role == Some(CopyRole::CopyPrimary),
            counted: CheckedBrick {
                host: peer.host.clone(),
                path: brick.path.clone(),
                set: volume.set_of(id),
                ..CheckedBrick::default()
            },
            links: LinkSums::default(),
            pointers: PointerSums::default(),
            nesting: NestingGraph::default(),
        });
    }
    let why = state.map_or("its host does not respond", |state| state.detail.as_str());
    let why = if why.is_empty() { "it is down" } else { why };
    Err(CheckFinding {
        what: format!("the brick is not in sync, so it was not checked: {why}"),
        brick: name,
        ..CheckFinding::default()
    })
}

/// The replication progress of a replica set.
struct Progress {
    /// The highest change number assigned so far.
    ordered: u64,
    /// All replicas have applied the changes up to this number.
    complete: u64,
    /// Whether the primary is freeing orphans, or is about to.
    is_freeing_orphans: bool,
}

/// The state of the check of one replica set.
struct Check<'a> {
    admin: &'a AdminService,
    volume: &'a str,
    scans: Vec<BrickScan>,
    bricks: Vec<String>,
    layout: &'a Layout,
    report: &'a mut VolumeCheckReply,
    report_progress: &'a Sender<Result<VolumeCheckReply, Status>>,
    last_progress: Instant,
}

impl Check<'_> {
    async fn run(&mut self, all_in_sync: bool) -> Result<(), Refusal> {
        let suspects = self.scan_replicas().await?;
        self.recheck(suspects).await?;
        for side in 0..self.scans.len() {
            self.check_link_counts(side).await?;
        }
        self.check_leftovers(all_in_sync).await
    }

    /// Scans all objects on the in-sync bricks of the replica set, compares the replicas, and
    /// accumulates each brick's totals. Returns the gfids that appear inconsistent, for a recheck.
    /// Mismatches beyond `SUSPECTS_MAX` are added directly to the report instead.
    async fn scan_replicas(&mut self) -> Result<BTreeSet<Gfid>, Refusal> {
        let mut merge = PageMerger::new(self.scans.len(), CheckOrder::CheckByAge);
        let mut cursors: Vec<Option<CheckCursor>> = vec![None; self.scans.len()];
        let mut suspects = BTreeSet::new();
        loop {
            let needs_page = merge.bricks_needing_page();
            if needs_page.is_empty() {
                return Ok(suspects);
            }
            let requests = needs_page.iter().map(|side| {
                self.request_page(*side, CheckAsk::CheckWalk, cursors[*side].clone(), &[])
            });
            let pages = try_join_all(requests).await?;
            for (side, page) in needs_page.iter().zip(pages) {
                let scan = &mut self.scans[*side];
                scan.links.add(&page);
                let set = SetIndex(scan.counted.set);
                scan.pointers.add(&page, set, self.layout);
                scan.nesting.add(&page, set);
                let counted = &mut scan.counted;
                counted.objects += page.objects.len() as u64;
                counted.bytes += page.bytes;
                let was_last = page.next.is_none();
                cursors[*side] = page.next;
                merge.push_page(*side, page.objects, was_last);
            }
            while let Some(row) = merge.next_row() {
                if row.problems(&self.bricks).is_empty() {
                    continue;
                }
                if suspects.len() < SUSPECTS_MAX {
                    suspects.insert(row.gfid);
                } else {
                    self.report.add([finding(
                        &row,
                        "the replicas appear to differ (not rechecked: too many mismatches)",
                        String::new(),
                    )]);
                }
            }
            self.report_progress().await;
        }
    }

    /// Rechecks the objects that appeared inconsistent, since they may have been changing. Reports
    /// a mismatch that stays identical over several rechecks. Objects that keep changing are only
    /// counted as unverified. Also waits for open-unlinked files (orphans) that the primary is
    /// freeing.
    async fn recheck(&mut self, mut suspects: BTreeSet<Gfid>) -> Result<(), Refusal> {
        let mut before: BTreeMap<Gfid, (Row, u32)> = BTreeMap::new();
        let mut wrong: BTreeMap<Gfid, Row> = BTreeMap::new();
        let started = mortar_sys::now();
        let mut rechecks = 0;
        while !suspects.is_empty() && rechecks < RECHECKS_MAX {
            // A new primary frees orphans one by one, after sessions have had time to report their
            // open files.
            let frees = self.wait_for_in_flight_changes().await?.is_freeing_orphans
                && started.elapsed() < IN_FLIGHT_WAIT_MAX;
            let mut all_wait = true;
            let mut left = BTreeSet::new();
            let to_query: Vec<Gfid> = suspects.into_iter().collect();
            for gfids in to_query.chunks(RECHECK_BATCH) {
                for row in self.fetch_rows(CheckAsk::CheckSome, gfids).await? {
                    if row.problems(&self.bricks).is_empty() {
                        continue;
                    }
                    if frees && row.is_idle_orphan() {
                        left.insert(row.gfid);
                        continue;
                    }
                    all_wait = false;
                    let same = match before.get(&row.gfid) {
                        Some((old, rechecks)) if *old == row => rechecks + 1,
                        _ => 1,
                    };
                    if same >= CONFIRMATIONS {
                        wrong.insert(row.gfid, row);
                    } else {
                        left.insert(row.gfid);
                        before.insert(row.gfid, (row, same));
                    }
                }
                self.report_progress().await;
            }
            suspects = left;
            rechecks += u32::from(!all_wait);
        }
        self.report.restless += suspects.len() as u64;
        let to_query: Vec<Gfid> = wrong.keys().copied().collect();
        for gfids in to_query.chunks(RECHECK_BATCH) {
            let rows = self.fetch_rows(CheckAsk::CheckExplain, gfids).await?;
            let whole = self.fetch_rows(CheckAsk::CheckSome, gfids).await?;
            for (row, mut whole) in rows.into_iter().zip(whole) {
                // This is one more recheck: its result counts only if it matches the earlier ones.
                if wrong.get(&whole.gfid) != Some(&whole) {
                    self.report.restless += u64::from(!whole.problems(&self.bricks).is_empty());
                    continue;
                }
                let path = path_of(&row);
                copy_entry_lists(&mut whole, row);
                let problems = whole.problems(&self.bricks);
                let findings = problems
                    .iter()
                    .map(|what| finding(&whole, what, path.clone()));
                self.report.add(findings.collect::<Vec<_>>());
            }
        }
        Ok(())
    }

    /// Reports the objects on one brick whose link count differs from their number of directory
    /// entries in two consecutive passes. `side` is the brick's index in `self.scans`.
    async fn check_link_counts(&mut self, side: usize) -> Result<(), Refusal> {
        let Some(mut counted) = self.scans[side].links.suspects() else {
            return Ok(());
        };
        let mut before: Option<LinkCounts> = None;
        for _ in 0..LINK_COUNT_PASSES_MAX {
            let mut cursor = None;
            loop {
                let page = self
                    .request_page(side, CheckAsk::CheckNames, cursor, &[])
                    .await?;
                counted.add(&page);
                cursor = page.next;
                self.report_progress().await;
                if cursor.is_none() {
                    break;
                }
            }
            let confirmed = before.map_or_else(Vec::new, |before| counted.confirmed(&before));
            if !confirmed.is_empty() {
                let gfids: Vec<Gfid> = confirmed.iter().map(|(gfid, _)| *gfid).collect();
                let known = self.fetch_rows(
                    CheckAsk::CheckExplain,
                    &gfids[..gfids.len().min(FINDINGS_MAX)],
                );
                let known: BTreeMap<Gfid, Row> = known
                    .await?
                    .into_iter()
                    .map(|row| (row.gfid, row))
                    .collect();
                for (gfid, what) in confirmed {
                    let path = known.get(&gfid).map(path_of).unwrap_or_default();
                    self.report.add([CheckFinding {
                        path,
                        gfid: gfid.to_string(),
                        brick: self.bricks[side].clone(),
                        what,
                    }]);
                }
                return Ok(());
            }
            let Some(again) = counted.next_pass() else {
                return Ok(());
            };
            before = Some(std::mem::replace(&mut counted, again));
            self.wait_for_in_flight_changes().await?;
        }
        Ok(())
    }

    /// Reports stale files in each brick's `.mortar` metadata directory: records of unfinished
    /// operations and, if all replicas are in sync (`all_in_sync`), heal log entries. A file counts
    /// as stale only if it persists over several queries.
    async fn check_leftovers(&mut self, all_in_sync: bool) -> Result<(), Refusal> {
        for side in 0..self.scans.len() {
            let mut left: Option<BTreeSet<String>> = None;
            for _ in 0..CONFIRMATIONS {
                let page = self
                    .request_page(side, CheckAsk::CheckLeftovers, None, &[])
                    .await?;
                let is_wrong = |what: &String| all_in_sync || !what.contains(".mortar/heal/");
                let now: BTreeSet<String> = page.leftovers.into_iter().filter(is_wrong).collect();
                let still = match left {
                    Some(before) => now.intersection(&before).cloned().collect(),
                    None => now,
                };
                let none = still.is_empty();
                left = Some(still);
                if none {
                    break;
                }
                self.wait_for_in_flight_changes().await?;
            }
            let brick = &self.bricks[side];
            let findings = left
                .unwrap_or_default()
                .into_iter()
                .map(|what| CheckFinding {
                    brick: brick.clone(),
                    what: format!("stale internal record: {what}"),
                    ..CheckFinding::default()
                });
            self.report.add(findings.collect::<Vec<_>>());
        }
        Ok(())
    }

    /// Pauses briefly, then waits until all replicas have applied every change that was in flight
    /// at the time of the call. A mismatch seen both before and after this wait is therefore real.
    /// Returns the replica set's replication progress. Fails after `IN_FLIGHT_WAIT_MAX`.
    async fn wait_for_in_flight_changes(&mut self) -> Result<Progress, Refusal> {
        let ordered = self.progress().await?.ordered;
        tokio::time::sleep(RECHECK_INTERVAL).await;
        let started = mortar_sys::now();
        loop {
            let progress = self.progress().await?;
            if progress.complete >= ordered {
                return Ok(progress);
            }
            if started.elapsed() >= IN_FLIGHT_WAIT_MAX {
                return Err(Refusal::new(
                    "timed out waiting for all bricks to apply in-flight changes: check 'volume \
                     status'",
                ));
            }
            tokio::time::sleep(IN_FLIGHT_POLL).await;
            self.report_progress().await;
        }
    }

    async fn progress(&self) -> Result<Progress, Refusal> {
        let sides = 0..self.scans.len();
        let requests =
            sides.map(|side| self.request_page(side, CheckAsk::CheckProgress, None, &[]));
        let pages = try_join_all(requests).await?;
        let ordered = pages.iter().map(|page| page.ordered).max();
        let complete = pages.iter().map(|page| page.complete).max();
        Ok(Progress {
            ordered: ordered.unwrap_or(0),
            complete: complete.unwrap_or(0),
            is_freeing_orphans: pages.iter().any(|page| page.frees),
        })
    }

    /// Queries every in-sync brick of the replica set for the objects `gfids`; `ask` selects the
    /// level of detail. Returns one row of per-brick states for each gfid, in the order of `gfids`.
    async fn fetch_rows(&self, ask: CheckAsk, gfids: &[Gfid]) -> Result<Vec<Row>, Refusal> {
        let sides = (0..self.scans.len()).map(|side| self.fetch_objects(side, ask, gfids));
        let sides = try_join_all(sides).await?;
        let row = |gfid: &Gfid| Row {
            gfid: *gfid,
            sides: sides
                .iter()
                .map(|objects| objects.get(gfid).cloned())
                .collect(),
        };
        Ok(gfids.iter().map(row).collect())
    }

    async fn fetch_objects(
        &self,
        side: usize,
        ask: CheckAsk,
        gfids: &[Gfid],
    ) -> Result<HashMap<Gfid, CheckedObject>, Refusal> {
        let mut objects = HashMap::new();
        let mut cursor = None;
        loop {
            let page = self.request_page(side, ask, cursor, gfids).await?;
            let incoming = page.objects.into_iter();
            objects.extend(incoming.map(|object| (object.gfid.unwrap_or_default(), object)));
            cursor = page.next;
            if cursor.is_none() {
                return Ok(objects);
            }
        }
    }

    async fn request_page(
        &self,
        side: usize,
        ask: CheckAsk,
        after: Option<CheckCursor>,
        gfids: &[Gfid],
    ) -> Result<CheckPage, Refusal> {
        let side = &self.scans[side];
        let request = CheckRequest {
            volume: self.volume.to_owned(),
            brick: side.brick,
            ask: ask.into(),
            after,
            gfids: gfids.to_vec(),
            order: CheckOrder::CheckByAge.into(),
            ..CheckRequest::default()
        };
        self.admin.check_page_on(&side.peer, request).await
    }

    /// Sends a progress report to the client, at most once per `PROGRESS_INTERVAL`.
    async fn report_progress(&mut self) {
        if self.last_progress.elapsed() < PROGRESS_INTERVAL {
            return;
        }
        self.last_progress = mortar_sys::now();
        let bricks = self.scans.iter().map(|side| side.counted.clone());
        let so_far = VolumeCheckReply {
            bricks: bricks.collect(),
            ..VolumeCheckReply::default()
        };
        // A disconnected client is detected by the task that runs the check.
        let _ = self.report_progress.send(Ok(so_far)).await;
    }
}

fn finding(row: &Row, what: &str, path: String) -> CheckFinding {
    CheckFinding {
        path,
        gfid: row.gfid.to_string(),
        what: what.to_owned(),
        brick: String::new(),
    }
}

/// Returns the first path that any brick reported for the row's object, or "" if none did.
fn path_of(row: &Row) -> String {
    let mut paths = row.sides.iter().flatten().map(|side| &side.path);
    paths
        .find(|path| !path.is_empty())
        .cloned()
        .unwrap_or_default()
}

/// Copies each brick's list of a directory's entries from `explained` into `row`, so that a
/// mismatch can name the entries. Both rows describe the same object. `explained` comes from a
/// `CheckExplain` query, the only one that returns these lists.
fn copy_entry_lists(row: &mut Row, explained: Row) {
    for (side, explained) in row.sides.iter_mut().zip(explained.sides) {
        if let (Some(side), Some(explained)) = (side, explained) {
            side.names = explained.names;
        }
    }
}
