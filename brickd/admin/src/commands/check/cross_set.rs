//! Checks the references between replica sets. Every pointer (a directory entry whose object is in
//! another replica set) must have a target, and every such object must be reachable from the root
//! directory.

use brickd_repair::check::{
    NestedPointer, NestingGraph, PointerKey, PointerMatcher, PointerSums, enclosing_remote_dir,
    split_at_link,
};
use mortar_common::link_dir::LinkDir;
use mortar_common::name::{QUARANTINE_DIR, REMOTE_DIR};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, pointer};
use mortar_proto::control::{
    CheckAsk, CheckCursor, CheckFinding, CheckOrder, CheckPage, CheckRequest, VolumeCheckReply,
};
use mortar_proto::registry::Peer;

use super::{AdminService, BrickScan, Findings, RECHECK_INTERVAL, Refusal};

/// Number of passes that match pointers to objects individually. An entry that is unmatched in
/// every pass and in the final recheck is reported.
const MATCH_PASSES: usize = 2;
/// Maximum number of pointers followed to build one path.
const POINTERS_FOLLOWED_MAX: usize = 64;

/// The state of the cross-set check, which queries one brick per replica set.
pub(super) struct CrossSetCheck<'a> {
    admin: &'a AdminService,
    volume: &'a str,
    layout: &'a Layout,
    sets: Vec<SetBrick>,
    sums: PointerSums,
    nesting: NestingGraph,
}

struct SetBrick {
    set: SetIndex,
    brick: u64,
    peer: Peer,
    /// HOST:/PATH.
    name: String,
}

impl<'a> CrossSetCheck<'a> {
    pub fn new(admin: &'a AdminService, volume: &'a str, layout: &'a Layout) -> Self {
        CrossSetCheck {
            admin,
            volume,
            layout,
            sets: Vec::new(),
            sums: PointerSums::default(),
            nesting: NestingGraph::default(),
        }
    }

    /// Adds a replica set to the check of references between replica sets. `scan` is the finished
    /// scan of the set's primary brick, which also serves all later queries about that set.
    pub fn add(&mut self, scan: &BrickScan) {
        self.sums.join(&scan.pointers);
        self.nesting.join(&scan.nesting);
        self.sets.push(SetBrick {
            set: SetIndex(scan.counted.set),
            brick: scan.brick,
            peer: scan.peer.clone(),
            name: scan.name.clone(),
        });
    }

    /// Returns the number of replica sets added so far.
    pub fn sets(&self) -> usize {
        self.sets.len()
    }

    /// Checks the directory entries whose object is stored in a different replica set than the
    /// entry. Adds findings to `report`: entries without an object, objects without an entry,
    /// directory cycles, and root entries that no mount can see. Call after all replica sets have
    /// been added.
    pub async fn run(&self, report: &mut VolumeCheckReply) -> Result<(), Refusal> {
        self.report_stray_root_entries(report).await?;
        self.report_cycles(report).await?;
        let Some(mut unmatched) = self.sums.suspects() else {
            return Ok(());
        };
        for left in (0..MATCH_PASSES).rev() {
            self.walk(&mut unmatched).await?;
            let Some(again) = unmatched.next_pass() else {
                return Ok(());
            };
            if left > 0 {
                unmatched = again;
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        }
        self.report_unreferenced_objects(&unmatched, report).await?;
        self.report_dangling_pointers(&unmatched, report).await
    }

    fn member(&self, set: SetIndex) -> Result<&SetBrick, Refusal> {
        let found = self.sets.iter().find(|it| it.set == set);
        found.ok_or_else(|| {
            Refusal(format!(
                "cannot check references between replica sets: the volume has no replica set {}",
                set.0
            ))
        })
    }

    async fn report_cycles(&self, report: &mut VolumeCheckReply) -> Result<(), Refusal> {
        if self.nesting.is_partial {
            report.add([CheckFinding {
                what: "the check for directory cycles is incomplete: the volume has too many \
                     remote directories (stored in another replica set than their parent)"
                    .to_owned(),
                ..CheckFinding::default()
            }]);
        }
        for cycle in self.nesting.cycles() {
            report.add(self.confirm_cycle(&cycle).await?);
        }
        Ok(())
    }

    /// Rechecks a suspected directory cycle (a directory that is its own ancestor), and returns one
    /// finding per element of `cycle`. Returns no findings if any of these directories was moved or
    /// removed since the scan.
    async fn confirm_cycle(&self, cycle: &[NestedPointer]) -> Result<Vec<CheckFinding>, Refusal> {
        let mut findings = Vec::new();
        for nested in cycle {
            let member = self.member(nested.set)?;
            let pointer = [nested.pointer];
            let page = self
                .query_objects(member, CheckAsk::CheckExplain, &pointer)
                .await?;
            let Some(checked) = page.objects.into_iter().find(|it| it.object.is_some()) else {
                return Ok(Vec::new());
            };
            // On a large brick the path may not be found.
            if !checked.path.is_empty() && enclosing_remote_dir(&checked.path) != Some(nested.below)
            {
                return Ok(Vec::new());
            }
            findings.push(CheckFinding {
                gfid: nested.pointer.to_string(),
                what: format!(
                    "this directory is its own ancestor, so it is unreachable from any mount: to \
                     recover its files, copy them into the volume from the bricks' {REMOTE_DIR}N \
                     directories (N is a replica set number)"
                ),
                path: checked.path,
                brick: member.name.clone(),
            });
        }
        Ok(findings)
    }

    /// Reports objects whose directory entry is missing. Covers only objects that are stored in a
    /// different replica set than their parent directory. Empty objects are ignored, because an
    /// interrupted create leaves them behind.
    async fn report_unreferenced_objects(
        &self,
        unmatched: &PointerMatcher,
        report: &mut VolumeCheckReply,
    ) -> Result<(), Refusal> {
        for name in unmatched.unreferenced_objects() {
            let member = self.member(name.home)?;
            let both = [name.object, name.object.pointer(0)];
            let page = self
                .query_objects(member, CheckAsk::CheckExplain, &both)
                .await?;
            let has_content = page.objects.iter().any(|checked| {
                let has_bytes = checked.object.is_some_and(|it| it.size > 0 && it.nlink > 0);
                has_bytes || !checked.names.is_empty()
            });
            if has_content {
                let (set, away) = (name.home.0, String::from_utf8_lossy(&name.away));
                let group = LinkDir::of(&name.away)
                    .group_name()
                    .map_or(String::new(), |it| it + "/");
                report.add([CheckFinding {
                    path: format!("/{REMOTE_DIR}{set}/{group}{away}"),
                    gfid: name.object.to_string(),
                    what: format!(
                        "no directory entry refers to this object: copy it from the brick, or \
                         wait until it appears in /{QUARANTINE_DIR}{set} on the mount"
                    ),
                    brick: member.name.clone(),
                }]);
            }
        }
        Ok(())
    }

    async fn walk(&self, unmatched: &mut PointerMatcher) -> Result<(), Refusal> {
        for member in &self.sets {
            let mut after: Option<CheckCursor> = None;
            loop {
                let ask = CheckRequest {
                    ask: CheckAsk::CheckNames.into(),
                    order: CheckOrder::CheckByAge.into(),
                    after,
                    ..CheckRequest::default()
                };
                let page = self.request_page(member, ask).await?;
                unmatched.add(&page, member.set, self.layout);
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Adds a finding to `report` for each pointer in `unmatched` whose object, or hard link to
    /// that object, does not exist. A pointer is a directory entry for an object in another replica
    /// set. Each is re-read before it is reported, because a concurrent migration may have updated
    /// it.
    async fn report_dangling_pointers(
        &self,
        unmatched: &PointerMatcher,
        report: &mut VolumeCheckReply,
    ) -> Result<(), Refusal> {
        for (name, set, id) in unmatched.dangling_pointers() {
            let member = self.member(set)?;
            let is_visible = async || {
                let page = self
                    .query_objects(member, CheckAsk::CheckPointers, &[id])
                    .await?;
                let mut visible = page.pointers.iter().filter(|it| !it.is_unseen);
                Ok::<_, Refusal>(visible.any(|it| PointerKey::of_pointer(it, self.layout) == *name))
            };
            if !is_visible().await? {
                continue;
            }
            let home = name.home.0;
            let what = if !self.target_exists(name).await? {
                format!(
                    "dangling directory entry: it points to replica set {home}, which does not have the object. \
                     To clear it, create a file of that name and remove that"
                )
            } else if self.may_be_in_transit(name, member).await? {
                continue;
            } else {
                format!(
                    "the link count in replica set {home} omits this name, so removing another name \
                     can delete the object: copy it to a new name, and then remove the old names"
                )
            };
            if is_visible().await? {
                report.add([CheckFinding {
                    path: self.mount_path(member, id).await?,
                    gfid: name.object.to_string(),
                    what,
                    brick: String::new(),
                }]);
            }
        }
        Ok(())
    }

    /// Returns whether a migration or a rename in progress may explain a missing hard link. `name`
    /// is a directory entry in the replica set `entry_set`, whose object is stored in another set
    /// and should have an internal hard link there.
    async fn may_be_in_transit(
        &self,
        name: &PointerKey,
        entry_set: &SetBrick,
    ) -> Result<bool, Refusal> {
        let intents = [Gfid::MIGRATIONS, Gfid::RENAME_INTENTS, Gfid::FORWARDING];
        for member in [self.member(name.home)?, entry_set] {
            let page = self
                .query_objects(member, CheckAsk::CheckExplain, &intents)
                .await?;
            let mut records = page.objects.iter().flat_map(|it| &it.names);
            if records.any(|it| may_concern(&it.name, name.object)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the target of a pointer exists. The pointer `name` is a directory entry for
    /// an object in another replica set. If the object has migrated to a further set, looks for the
    /// object in that set. One hop suffices: an object does not migrate again until its pointer is
    /// updated.
    async fn target_exists(&self, name: &PointerKey) -> Result<bool, Refusal> {
        let Ok(home) = self.member(name.home) else {
            return Ok(false);
        };
        // In this order: the forwarding record is written before the object is unlinked.
        if self.stores(home, name.object).await? {
            return Ok(true);
        }
        let page = self
            .query_objects(home, CheckAsk::CheckExplain, &[Gfid::FORWARDING])
            .await?;
        let mut records = page.objects.into_iter().flat_map(|it| it.names);
        let record = records.find(|it| it.name == name.object.to_string());
        let Some(record) = record.and_then(|it| it.gfid) else {
            return Ok(false);
        };
        let page = self
            .query_objects(home, CheckAsk::CheckPointers, &[record])
            .await?;
        let target = page
            .pointers
            .first()
            .map(|it| PointerKey::of_pointer(it, self.layout));
        match target.map(|target| self.member(target.home)) {
            Some(Ok(target)) => self.stores(target, name.object).await,
            Some(Err(_)) | None => Ok(false),
        }
    }

    async fn stores(&self, member: &SetBrick, object: Gfid) -> Result<bool, Refusal> {
        let page = self
            .query_objects(member, CheckAsk::CheckExplain, &[object])
            .await?;
        Ok(page.objects.iter().any(|it| it.object.is_some()))
    }

    /// Reports root directory entries that no mount can see. Every replica set has a root directory
    /// on disk, but only one set holds the volume's real root. An earlier release could create
    /// entries in the wrong set's root directory after a mount lost its connection.
    async fn report_stray_root_entries(
        &self,
        report: &mut VolumeCheckReply,
    ) -> Result<(), Refusal> {
        let home = self.layout.home_of(Gfid::ROOT);
        for member in self.sets.iter().filter(|it| it.set != home) {
            let page = self
                .query_objects(member, CheckAsk::CheckExplain, &[Gfid::ROOT])
                .await?;
            let names = page.objects.into_iter().flat_map(|root| root.names);
            let is_stray = |gfid: &Gfid| !gfid.is_in_every_set() && !gfid.is_pointer();
            for name in names.filter(|name| name.gfid.as_ref().is_some_and(is_stray)) {
                let path = format!("/{}", name.name);
                report.add([CheckFinding {
                    gfid: name.gfid.unwrap_or_default().to_string(),
                    what: format!(
                        "this entry is not visible on any mount: it is in the top-level \
                         directory of replica set {}, but the volume's root directory is stored \
                         in another set. If you need it, copy {}{path} into the volume",
                        member.set.0, member.name
                    ),
                    path,
                    brick: member.name.clone(),
                }]);
            }
        }
        Ok(())
    }

    /// Returns the path that a mount shows for the object `gfid` on the brick `member`. The result
    /// begins with a path inside a brick if the entry of an ancestor directory, stored in another
    /// replica set, is not found.
    async fn mount_path(&self, member: &SetBrick, gfid: Gfid) -> Result<String, Refusal> {
        let (mut member, mut path) = (member, self.path(member, gfid).await?);
        for _ in 0..POINTERS_FOLLOWED_MAX {
            let Some((link, below)) = split_at_link(&path) else {
                break;
            };
            let Some((holder, above)) = self.pointer_path(member, link).await? else {
                break;
            };
            (member, path) = (holder, format!("{above}{below}"));
        }
        Ok(path)
    }

    /// Returns the replica set and the brick path of the directory entry whose object is stored in
    /// another set, `home`, under the internal hard link `link`. Returns `None` if no such entry is
    /// found.
    async fn pointer_path(
        &self,
        home: &SetBrick,
        link: &str,
    ) -> Result<Option<(&SetBrick, String)>, Refusal> {
        let link_dir = [Gfid::link_dir_of(link.as_bytes())];
        let page = self
            .query_objects(home, CheckAsk::CheckExplain, &link_dir)
            .await?;
        let entry = page.away.iter().find(|it| it.away == link.as_bytes());
        let Some((id, _)) = entry.and_then(|it| pointer::pointer_to(it.object?, link.as_bytes()))
        else {
            return Ok(None);
        };
        for member in &self.sets {
            let path = self.path(member, id).await?;
            if !path.is_empty() {
                return Ok(Some((member, path)));
            }
        }
        Ok(None)
    }

    async fn path(&self, member: &SetBrick, gfid: Gfid) -> Result<String, Refusal> {
        let page = self
            .query_objects(member, CheckAsk::CheckExplain, &[gfid])
            .await?;
        let object = page.objects.into_iter().next();
        Ok(object.map_or_else(String::new, |object| object.path))
    }

    async fn query_objects(
        &self,
        member: &SetBrick,
        ask: CheckAsk,
        gfids: &[Gfid],
    ) -> Result<CheckPage, Refusal> {
        let ask = CheckRequest {
            ask: ask.into(),
            gfids: gfids.to_vec(),
            ..CheckRequest::default()
        };
        self.request_page(member, ask).await
    }

    async fn request_page(
        &self,
        member: &SetBrick,
        ask: CheckRequest,
    ) -> Result<CheckPage, Refusal> {
        let request = CheckRequest {
            volume: self.volume.to_owned(),
            brick: member.brick,
            ..ask
        };
        self.admin.check_page_on(&member.peer, request).await
    }
}

/// Returns whether an unfinished operation that spans replica sets may involve `object`. `record`
/// is the name of the file that tracks the operation. That name contains the object's gfid, except
/// for a migration, which may therefore involve any object.
fn may_concern(record: &str, object: Gfid) -> bool {
    record.parse::<Gfid>().ok().is_none_or(|it| it == object)
}

#[cfg(test)]
mod tests {
    use mortar_common::migration::{Phase, Record};

    use super::*;

    #[test]
    fn the_rename_of_another_object_explains_no_missing_link() {
        let [object, other] = [1, 2].map(|hi| Gfid { hi, lo: 8 });
        let migration = Record {
            id: other,
            phase: Phase::Sent,
            peer: SetIndex(1),
            moves_root: false,
        };
        assert!(may_concern(&object.to_string(), object));
        assert!(may_concern(&migration.to_string(), object));
        assert!(!may_concern(&other.to_string(), object));
    }
}
