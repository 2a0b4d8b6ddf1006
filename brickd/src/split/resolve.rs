//! Resolves split-brain conflicts by choosing which version of a file to keep.

use mortar_common::name::SPLIT_DIR;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{Object, RenameMode, SplitWork};

use super::base::{Base, Hands, Place};
use super::version::{self, PATH_XATTR, Version};

/// Rule for choosing the version to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Choice {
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
    #[error("I/O on the volume failed: {0}")]
    Base(#[from] FsError),
}

fn refused<T>(words: impl Into<String>) -> Result<T, ResolveError> {
    Err(ResolveError::Refused(words.into()))
}

/// A conflict version and the attributes of the object that stores it.
struct Kept {
    version: Version,
    object: Object,
}

/// A file in conflict, with its directory entry and its saved versions.
struct InConflict {
    place: Place,
    object: Object,
    kept: Vec<Kept>,
}

/// Returns the current path of a gfid, if a local brick knows it.
pub type WhereIs<'a> = &'a dyn Fn(Gfid) -> Option<String>;

/// Resolves the split-brain conflict of one file by keeping the version that `choice` selects.
/// `file` is an absolute path within the volume, or `gfid:UUID`.
///
/// # Errors
/// Fails if a request to the volume fails. Also fails, without changing anything, if the file is
/// not in conflict or `choice` selects no version.
pub fn resolve(
    base: &dyn Base,
    where_is: WhereIs<'_>,
    file: &str,
    choice: Choice,
) -> Result<(), ResolveError> {
    let base = Hands::new(base, SplitWork::SplitResolve);
    let versions = versions(base)?;
    let found = find(base, where_is, &versions, file)?;
    if found.kept.is_empty() {
        return refused("File not in split-brain");
    }
    carry_out(base, &found, choice)
}

/// Resolves all split-brain conflicts in favour of `brick` and returns the number resolved.
///
/// # Errors
/// If some conflicts cannot be resolved this way, resolves all others and returns an error that
/// names the first.
pub fn resolve_all(
    base: &dyn Base,
    where_is: WhereIs<'_>,
    brick: BrickId,
) -> Result<u64, ResolveError> {
    let base = Hands::new(base, SplitWork::SplitResolve);
    let mut healed = 0;
    let mut undecided = Vec::new();
    for version in versions(base)? {
        let Some(path) = path_of(base, version)? else {
            continue; // Resolved concurrently.
        };
        let meant = format!("gfid:{}", version.base);
        let found = find(base, where_is, &[version], &meant);
        match found.and_then(|found| carry_out(base, &found, Choice::Brick(brick))) {
            Ok(()) => healed += 1,
            Err(ResolveError::Refused(why)) => undecided.push((path, why)),
            Err(error) => return Err(error),
        }
    }
    let Some((path, why)) = undecided.first() else {
        return Ok(healed);
    };
    let which = match undecided.len() - 1 {
        0 => format!("{path}"),
        more => format!("{path} and {more} more"),
    };
    refused(format!("resolved split-brain for {healed} files; cannot resolve {which}: {why}"))
}

fn versions(base: Hands<'_>) -> Result<Vec<Version>, ResolveError> {
    version::list(|page| match base.read_dir(page) {
        Ok(listed) => Ok(Some(listed)),
        Err(FsError::NotFound | FsError::Stale) => Ok(None),
        Err(error) => Err(error.into()),
    })
}

/// Returns the file's original path, stored in an xattr of the conflict `version`, or `None` if the
/// version no longer exists.
fn path_of(base: Hands<'_>, version: Version) -> Result<Option<String>, ResolveError> {
    let held = base.lookup(&Place::version(version.name()))?;
    let Some(gfid) = held.and_then(|held| held.gfid) else {
        return Ok(None);
    };
    let path = base.xattr(gfid, PATH_XATTR)?.unwrap_or_default();
    Ok(Some(String::from_utf8_lossy(&path).into_owned()))
}

fn find(
    base: Hands<'_>,
    where_is: WhereIs<'_>,
    versions: &[Version],
    file: &str,
) -> Result<InConflict, ResolveError> {
    let (place, object) = match file.strip_prefix("gfid:") {
        Some(gfid) => {
            let Ok(gfid) = gfid.parse::<Gfid>() else {
                return refused(format!("'{}' is not a valid gfid", gfid.escape_debug()));
            };
            let Some(version) = versions.iter().find(|version| version.base == gfid) else {
                return refused("File not in split-brain");
            };
            let noted = path_of(base, *version)?.unwrap_or_default();
            let is_meant = |found: &(Place, Object)| found.1.gfid == Some(gfid);
            let mut found = at_path(base, &noted).ok().filter(is_meant);
            if found.is_none() {
                // The file has been renamed. Fall back to the slower search by gfid.
                let path = where_is(gfid);
                let there = path.map(|path| at_path(base, &path)).transpose()?;
                found = there.filter(is_meant);
            }
            let Some(found) = found else {
                return refused("the file has been renamed: specify its current path");
            };
            found
        }
        None => at_path(base, file)?,
    };
    let gfid = object.gfid.unwrap_or_default();
    let mut kept = Vec::new();
    for version in versions.iter().filter(|version| version.base == gfid) {
        if let Some(object) = base.lookup(&Place::version(version.name()))? {
            let version = *version;
            kept.push(Kept { version, object });
        }
    }
    Ok(InConflict {
        place,
        object,
        kept,
    })
}

fn at_path(base: Hands<'_>, path: &str) -> Result<(Place, Object), ResolveError> {
    if !path.starts_with('/') {
        return refused(format!(
            "'{}' is not an absolute path within the volume",
            path.escape_debug()
        ));
    }
    let mut at = Gfid::ROOT;
    let mut found = None;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let place = Place::new(at, name.as_bytes().to_vec());
        let Some(object) = base.lookup(&place)? else {
            return refused(format!(
                "{}: no such file in the volume",
                path.escape_debug()
            ));
        };
        at = object.gfid.unwrap_or_default();
        found = Some((place, object));
    }
    match found {
        Some(found) => Ok(found),
        None => refused("the root directory of the volume is not in split-brain"),
    }
}

/// Resolves a conflict: renames the version that `choice` selects over the file, unless the current
/// file wins, and then unlinks the other versions. Fails if either side is a directory.
fn carry_out(base: Hands<'_>, found: &InConflict, choice: Choice) -> Result<(), ResolveError> {
    let mixed = |kept: &&Kept| is_directory(&kept.object) || is_directory(&found.object);
    if let Some(kept) = found.kept.iter().find(mixed) {
        let name = String::from_utf8_lossy(&kept.version.name()).into_owned();
        return refused(format!(
            "the path is a directory on one replica: on a mount, move the files you want to keep \
             out of /{SPLIT_DIR}/{name}, then remove that entry"
        ));
    }
    let winner = match choice {
        Choice::Brick(brick) => found.kept.iter().find(|kept| kept.version.brick == brick),
        Choice::LatestMtime => greatest(found, "No difference in mtime", |object| {
            object.mtime.map_or((0, 0), |time| (time.secs, time.nanos))
        })?,
        Choice::BiggerFile => greatest(found, "No bigger file", |object| object.size)?,
    };
    if let Some(winner) = winner {
        let gfid = winner.object.gfid.unwrap_or_default();
        base.remove_xattr(gfid, PATH_XATTR)?;
        let from = Place::version(winner.version.name());
        base.rename(&from, gfid, &found.place, RenameMode::RenameReplace)?;
        base.sync(found.place.parent)?;
    }
    for kept in &found.kept {
        if winner.is_none_or(|winner| winner.version != kept.version) {
            let gfid = kept.object.gfid.unwrap_or_default();
            base.unlink(&Place::version(kept.version.name()), gfid)?;
        }
    }
    base.sync(Gfid::SPLIT)?;
    Ok(base.remove_empty_versions()?)
}

/// Returns the saved conflict version with the greatest `key`, or `None` if the current file's key
/// is greater. Fails with `tie_message` on a tie.
fn greatest<'a, Key: Ord>(
    found: &'a InConflict,
    alike: &str,
    key: impl Fn(&Object) -> Key,
) -> Result<Option<&'a Kept>, ResolveError> {
    let mine = key(&found.object);
    let best = found.kept.iter().max_by_key(|kept| key(&kept.object));
    match best.map(|best| key(&best.object).cmp(&mine)) {
        Some(std::cmp::Ordering::Greater) => Ok(best),
        Some(std::cmp::Ordering::Less) => Ok(None),
        Some(std::cmp::Ordering::Equal) | None => refused(alike),
    }
}

fn is_directory(object: &Object) -> bool {
    object.mode & libc::S_IFMT == libc::S_IFDIR
}
