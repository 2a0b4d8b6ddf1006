//! Resolves split-brain conflicts by choosing which version of a file to keep.

use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{Object, SplitBrainWork};

use super::linked_file;
use super::survivor::{Dentry, Survivor, SurvivorOps};
use super::version::{self, PATH_XATTR, Version};

/// Rule for choosing the version to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResolutionPolicy {
    /// The version with the latest mtime.
    LatestMtime,
    /// The largest version.
    BiggerFile,
    /// The version from this brick. If the brick has none in the versions directory, the surviving
    /// replica's file is kept.
    Brick(BrickId),
}

/// Reason why a conflict was not resolved. The messages are shown to the administrator.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The request was rejected. The message uses GlusterFS's wording where there is one.
    #[error("{0}")]
    Refused(String),
    /// A request to the volume failed.
    #[error("cannot resolve the split-brain: I/O on the volume failed: {0}")]
    Volume(#[from] FsError),
}

fn refused<T>(message: impl Into<String>) -> Result<T, ResolveError> {
    Err(ResolveError::Refused(message.into()))
}

/// A conflict version and the attributes of the object that stores it.
struct SavedVersion {
    version: Version,
    object: Object,
}

/// A file in conflict, with its directory entry and its saved versions.
struct ConflictedFile {
    dentry: Dentry,
    object: Object,
    saved: Vec<SavedVersion>,
}

/// Returns the current path of a gfid, if a local brick knows it.
pub type PathResolver<'a> = &'a dyn Fn(Gfid) -> Option<String>;

/// Resolves the split-brain conflict of one file by keeping the version that `choice` selects and
/// deleting the others. `file` is an absolute path within the volume, or `gfid:UUID`.
/// `path_resolver` finds a renamed file by its gfid.
///
/// # Errors
/// Fails if a request to the volume fails. Also fails, without changing anything, if the file is
/// not in conflict, either version is a directory, or `choice` ends in a tie.
pub fn resolve(
    survivor: &dyn Survivor,
    path_resolver: PathResolver<'_>,
    file: &str,
    choice: ResolutionPolicy,
) -> Result<(), ResolveError> {
    let survivor = SurvivorOps::new(survivor, SplitBrainWork::Resolve);
    let versions = versions(survivor)?;
    let found = find_conflict(survivor, path_resolver, &versions, file)?;
    if found.saved.is_empty() {
        return refused("File not in split-brain");
    }
    apply_resolution(survivor, &found, choice)
}

/// Resolves all split-brain conflicts in favour of `brick` and returns the number resolved. A
/// version from `brick` that is saved in `/.split-brain` replaces the file at its normal path. If
/// no such version is saved, the file at the normal path is kept.
///
/// # Errors
/// Stops at the first failed request to the volume. A conflict that cannot be resolved is skipped;
/// the error returned at the end names the first skipped file.
pub fn resolve_all(
    survivor: &dyn Survivor,
    path_resolver: PathResolver<'_>,
    brick: BrickId,
) -> Result<u64, ResolveError> {
    let survivor = SurvivorOps::new(survivor, SplitBrainWork::Resolve);
    let mut healed = 0;
    let mut undecided = Vec::new();
    for version in versions(survivor)? {
        let Some(path) = path_of(survivor, version)? else {
            continue; // Resolved concurrently.
        };
        let meant = format!("gfid:{}", version.survivor);
        let found = find_conflict(survivor, path_resolver, &[version], &meant);
        match found
            .and_then(|found| apply_resolution(survivor, &found, ResolutionPolicy::Brick(brick)))
        {
            Ok(()) => healed += 1,
            Err(ResolveError::Refused(why)) => undecided.push((path, why)),
            Err(error) => return Err(error),
        }
    }
    let Some((path, why)) = undecided.first() else {
        return Ok(healed);
    };
    let which = match undecided.len() - 1 {
        0 => path.to_string(),
        more => format!("{path} and {more} more"),
    };
    refused(format!(
        "resolved split-brain for {healed} files; cannot resolve {which}: {why}"
    ))
}

/// Handles a request to resolve split-brain conflicts in favour of a brick outside `set`, the
/// replica set that has all conflicts. Such a brick has no version of any file, so it must not win.
/// Never changes anything.
///
/// # Errors
/// Fails unless there are no conflicts and `file` is empty, which selects all files.
pub fn refuse_foreign_brick(
    survivor: &dyn Survivor,
    file: &str,
    set: SetIndex,
) -> Result<(), ResolveError> {
    let versions = versions(SurvivorOps::new(survivor, SplitBrainWork::Resolve))?;
    match (versions.is_empty(), file.is_empty()) {
        (true, true) => Ok(()),
        (true, false) => refused("File not in split-brain"),
        (false, _) => refused(format!(
            "that brick has no version of any file in conflict: name a brick of replica set {}",
            set.0
        )),
    }
}

/// Checks that the split-brain conflict of `file` (all conflicts if `file` is empty) can be
/// resolved by naming the brick whose version wins.
///
/// # Errors
/// Fails if a saved version comes from a brick that is no longer among the volume's `bricks`. That
/// brick's replacement has no version, so naming the replacement would select the opposite side.
/// Can also fail for the same reasons as [`resolve`].
pub fn refuse_versions_of_former_bricks(
    survivor: &dyn Survivor,
    path_resolver: PathResolver<'_>,
    file: &str,
    bricks: &[BrickId],
) -> Result<(), ResolveError> {
    let survivor = SurvivorOps::new(survivor, SplitBrainWork::Resolve);
    let mut former = versions(survivor)?;
    former.retain(|it| !bricks.contains(&it.brick));
    if !former.is_empty() && !file.is_empty() {
        let found = find_conflict(survivor, path_resolver, &versions(survivor)?, file)?;
        former.retain(|it| found.object.gfid == Some(it.survivor));
    }
    let Some(version) = former.first() else {
        return Ok(());
    };
    let name = String::from_utf8_lossy(&version.name()).into_owned();
    refused(format!(
        "/{SPLIT_BRAIN_DIR}/{name} is from a brick that has been replaced or removed, so a source brick \
         identifies no side: on a mount, move that version over its file to keep it, or remove it"
    ))
}

fn versions(survivor: SurvivorOps<'_>) -> Result<Vec<Version>, ResolveError> {
    version::list(|page| match survivor.read_dir(page) {
        Ok(listed) => Ok(Some(listed)),
        Err(FsError::NotFound | FsError::Stale) => Ok(None),
        Err(error) => Err(error.into()),
    })
}

/// Returns the file's original path, stored in an xattr of the conflict `version`, or `None` if the
/// version no longer exists.
fn path_of(survivor: SurvivorOps<'_>, version: Version) -> Result<Option<String>, ResolveError> {
    let held = survivor.lookup(&Dentry::in_versions_dir(version.name()))?;
    let Some(gfid) = held.and_then(|held| held.gfid) else {
        return Ok(None);
    };
    let path = survivor.xattr(gfid, PATH_XATTR)?.unwrap_or_default();
    Ok(Some(String::from_utf8_lossy(&path).into_owned()))
}

fn find_conflict(
    survivor: SurvivorOps<'_>,
    path_resolver: PathResolver<'_>,
    versions: &[Version],
    file: &str,
) -> Result<ConflictedFile, ResolveError> {
    let (dentry, object) = match file.strip_prefix("gfid:") {
        Some(gfid) => {
            let Ok(gfid) = gfid.parse::<Gfid>() else {
                return refused(format!("'{}' is not a valid gfid", gfid.escape_debug()));
            };
            let Some(version) = versions.iter().find(|version| version.survivor == gfid) else {
                return refused("File not in split-brain");
            };
            let recorded_path = path_of(survivor, *version)?.unwrap_or_default();
            let is_meant = |found: &(Dentry, Object)| found.1.gfid == Some(gfid);
            let mut found = lookup_path(survivor, &recorded_path).ok().filter(is_meant);
            if found.is_none() {
                // The file has been renamed. Fall back to the slower search by gfid.
                let path = path_resolver(gfid);
                let there = path.map(|path| lookup_path(survivor, &path)).transpose()?;
                found = there.filter(is_meant);
            }
            let Some(found) = found else {
                return refused(
                    "cannot find the path of the file in split-brain from its gfid: if it has \
                     been renamed, specify its current path",
                );
            };
            found
        }
        None => lookup_path(survivor, file)?,
    };
    let gfid = object.gfid.unwrap_or_default();
    let mut saved = Vec::new();
    for version in versions.iter().filter(|version| version.survivor == gfid) {
        if let Some(object) = survivor.lookup(&Dentry::in_versions_dir(version.name()))? {
            let version = *version;
            saved.push(SavedVersion { version, object });
        }
    }
    Ok(ConflictedFile {
        dentry,
        object,
        saved,
    })
}

fn lookup_path(survivor: SurvivorOps<'_>, path: &str) -> Result<(Dentry, Object), ResolveError> {
    if !path.starts_with('/') {
        return refused(format!(
            "'{}' is not an absolute path within the volume",
            path.escape_debug()
        ));
    }
    let mut at = Gfid::ROOT;
    let mut found = None;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let dentry = Dentry::new(at, name.as_bytes().to_vec());
        let Some(object) = survivor.lookup(&dentry)? else {
            return refused(format!(
                "{}: no such file in the volume",
                path.escape_debug()
            ));
        };
        at = object.gfid.unwrap_or_default();
        found = Some((dentry, object));
    }
    match found {
        Some(found) => Ok(found),
        None => refused("the root directory of the volume is not in split-brain"),
    }
}

/// Resolves one file's split-brain conflict by keeping the version that `choice` selects and
/// deleting the others. The candidates are the file at its normal path and the versions saved in
/// `/.split-brain`; a saved version that wins is renamed over the file. Fails on a tie or if any
/// candidate is a directory.
fn apply_resolution(
    survivor: SurvivorOps<'_>,
    found: &ConflictedFile,
    choice: ResolutionPolicy,
) -> Result<(), ResolveError> {
    let mixed = |saved: &&SavedVersion| saved.object.is_dir() || found.object.is_dir();
    if let Some(saved) = found.saved.iter().find(mixed) {
        let name = String::from_utf8_lossy(&saved.version.name()).into_owned();
        return refused(format!(
            "the path is a directory on one replica and a file on the other: on a mount, move \
             anything you want to keep from /{SPLIT_BRAIN_DIR}/{name} elsewhere, then remove that entry"
        ));
    }
    let mut chosen = None;
    for saved in &found.saved {
        if linked_file::is_chosen(survivor, &saved.object)? {
            chosen = Some(saved);
        }
    }
    let winner = match choice {
        ResolutionPolicy::Brick(brick) if chosen.is_some_and(|it| it.version.brick != brick) => {
            return refused(
                "an interrupted resolution has begun to overwrite this file with another brick's \
                 version: repeat that command",
            );
        }
        _ if chosen.is_some() => chosen,
        ResolutionPolicy::Brick(brick) => found
            .saved
            .iter()
            .find(|saved| saved.version.brick == brick),
        ResolutionPolicy::LatestMtime => {
            best_version_by(found, "No difference in mtime", |object| {
                object.mtime.map_or((0, 0), |time| (time.secs, time.nanos))
            })?
        }
        ResolutionPolicy::BiggerFile => {
            best_version_by(found, "No bigger file", |object| object.size)?
        }
    };
    let copied =
        winner.filter(|it| chosen.is_some() || it.version.would_split_links_of(&found.object));
    if let Some(winner) = copied {
        linked_file::overwrite(survivor, winner.version.survivor, &winner.object)?;
    }
    let renamed = winner.filter(|_| copied.is_none());
    if let Some(winner) = renamed {
        let gfid = winner.object.gfid.unwrap_or_default();
        survivor.remove_xattr(gfid, PATH_XATTR)?;
        let from = Dentry::in_versions_dir(winner.version.name());
        survivor.replace(&from, gfid, &found.dentry, winner.version.survivor)?;
        survivor.sync(found.dentry.parent)?;
    }
    for saved in &found.saved {
        if renamed.is_none_or(|winner| winner.version != saved.version) {
            let gfid = saved.object.gfid.unwrap_or_default();
            survivor.unlink(&Dentry::in_versions_dir(saved.version.name()), gfid)?;
        }
    }
    match survivor.sync(Gfid::SPLIT) {
        // The end of the merge, or another resolution, has removed the empty directory.
        Err(FsError::Stale) => survivor.sync(Gfid::ROOT)?,
        synced => synced?,
    }
    Ok(survivor.remove_versions_dir_if_empty()?)
}

/// Picks the version of a split-brain file that has the greatest `key`, such as size or mtime.
/// Returns `None` if the file at its normal path wins, otherwise the winning version saved in
/// `/.split-brain`. Fails with `tie_message` if that file ties with the best saved version.
fn best_version_by<'a, Key: Ord>(
    found: &'a ConflictedFile,
    tie_message: &str,
    key: impl Fn(&Object) -> Key,
) -> Result<Option<&'a SavedVersion>, ResolveError> {
    let current = key(&found.object);
    let best = found.saved.iter().max_by_key(|saved| key(&saved.object));
    match best.map(|best| key(&best.object).cmp(&current)) {
        Some(std::cmp::Ordering::Greater) => Ok(best),
        Some(std::cmp::Ordering::Less) => Ok(None),
        Some(std::cmp::Ordering::Equal) | None => refused(tie_message),
    }
}
