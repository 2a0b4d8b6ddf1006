//! Merges the check pages of several replicas into one row per object and describes each row's
//! inconsistencies.

use std::collections::{BTreeMap, VecDeque};

use brickd_store::brick::store::check_sort_key;
use mortar_common::Gfid;
use mortar_proto::control::{CheckOrder, CheckedName, CheckedObject, CheckedOrphan};
use mortar_proto::data::{Object, Time};

/// Maximum number of differing entry names listed per directory.
const NAMES_REPORTED_MAX: usize = 5;

/// Merges the sorted object streams of several bricks into one row per object.
#[derive(Debug)]
pub struct PageMerger {
    order: CheckOrder,
    sides: Vec<BrickStream>,
}

#[derive(Debug, Default)]
struct BrickStream {
    objects: VecDeque<CheckedObject>,
    ended: bool,
}

/// The state of one object on every brick of a replica set.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// The gfid of the object.
    pub gfid: Gfid,
    /// One element per brick, in brick order; `None` if that brick did not report the object.
    pub sides: Vec<Option<CheckedObject>>,
}

impl PageMerger {
    /// Creates a merger that lines up the object listings of several replicas, so that `volume
    /// check` can compare them object by object. `sides` is the number of replicas. Each listing
    /// must be sorted by `order`.
    pub fn new(sides: usize, order: CheckOrder) -> Self {
        PageMerger {
            order,
            sides: (0..sides).map(|_| BrickStream::default()).collect(),
        }
    }

    /// Returns the indexes of the bricks whose next page must be fetched before the merge can
    /// continue: those that have no buffered objects and have not sent their last page.
    pub fn bricks_needing_page(&self) -> Vec<usize> {
        let empty = |(_, side): &(usize, &BrickStream)| side.objects.is_empty() && !side.ended;
        let sides = self.sides.iter().enumerate().filter(empty);
        sides.map(|(index, _)| index).collect()
    }

    /// Buffers a page of objects from the brick with index `side`. `was_last` marks that brick's
    /// final page.
    pub fn push_page(&mut self, side: usize, objects: Vec<CheckedObject>, was_last: bool) {
        self.sides[side].objects.extend(objects);
        self.sides[side].ended |= was_last;
    }

    /// Returns the next object for `volume check` to compare, as a row with its state on each
    /// replica. Returns `None` if more of a replica's listing must be fetched first, or if no
    /// objects are left.
    pub fn next_row(&mut self) -> Option<Row> {
        if !self.bricks_needing_page().is_empty() {
            return None;
        }
        let front = |side: &BrickStream| side.objects.front().map(gfid_of);
        let gfid = self
            .sides
            .iter()
            .filter_map(front)
            .min_by_key(|gfid| check_sort_key(self.order, *gfid))?;
        let take = |side: &mut BrickStream| match front(side) {
            Some(its) if its == gfid => side.objects.pop_front(),
            _ => None,
        };
        let sides = self.sides.iter_mut().map(take).collect();
        Some(Row { gfid, sides })
    }
}

fn gfid_of(object: &CheckedObject) -> Gfid {
    object.gfid.unwrap_or_default()
}

impl Row {
    /// Returns whether any replica reports the object as unlinked and no longer open, so that it is
    /// waiting to be freed.
    pub fn is_idle_orphan(&self) -> bool {
        let mut there = self.sides.iter().flatten();
        there.any(|side| side.orphan() == CheckedOrphan::CheckedIdle)
    }

    /// Returns one message per inconsistency of the object: a missing replica, a difference from
    /// the first replica that has it, or a problem of a single replica. Returns none if no replica
    /// has the object. `bricks` holds the brick names used in the messages.
    pub fn problems(&self, bricks: &[String]) -> Vec<String> {
        let has = |side: &&CheckedObject| side.object.is_some() || !side.problem.is_empty();
        let named = self
            .sides
            .iter()
            .map(|side| side.as_ref().filter(has))
            .zip(bricks);
        let (there, missing): (Vec<_>, Vec<_>) = named.partition(|(side, _)| side.is_some());
        let there: Vec<(&CheckedObject, &String)> = there
            .into_iter()
            .filter_map(|(side, brick)| Some((side?, brick)))
            .collect();
        let Some(((first, on_first), others)) = there.split_first() else {
            return Vec::new();
        };
        let mut problems: Vec<String> = missing
            .iter()
            .map(|(_, brick)| format!("present on {on_first} but missing on {brick}"))
            .collect();
        for (other, on_other) in others {
            let differ = differences(first, other);
            problems.extend(differ.into_iter().map(|what| match what {
                Difference::Values(what, a, b) => {
                    format!("{what}: {a} on {on_first}, {b} on {on_other}")
                }
                Difference::Opaque(what) => format!("{what} differ on {on_first} and {on_other}"),
            }));
        }
        // A new primary keeps every orphan for a while, until the sessions have reported their open
        // files.
        let is_open_somewhere =
            |(side, _): &(&CheckedObject, _)| side.orphan() == CheckedOrphan::CheckedOpen;
        let is_open_somewhere = there.iter().any(is_open_somewhere);
        for (side, brick) in &there {
            problems.extend(
                local_problems(side, is_open_somewhere).map(|what| format!("{what} on {brick}")),
            );
        }
        problems
    }
}

/// A difference between two replicas of an object.
enum Difference {
    Values(&'static str, String, String),
    Opaque(String),
}

fn differences(a: &CheckedObject, b: &CheckedObject) -> Vec<Difference> {
    let mut found = Vec::new();
    let (Some(one), Some(other)) = (&a.object, &b.object) else {
        return found;
    };
    let mut values = |what, a: String, b: String| {
        if a != b {
            found.push(Difference::Values(what, a, b));
        }
    };
    let octal = |object: &Object| format!("{:o}", object.mode);
    let owner = |object: &Object| format!("{}:{}", object.uid, object.gid);
    values("mode", octal(one), octal(other));
    values("owner", owner(one), owner(other));
    values(
        "quota project",
        one.project.to_string(),
        other.project.to_string(),
    );
    values(
        "preceding snapshot",
        one.born.to_string(),
        other.born.to_string(),
    );
    values("size", one.size.to_string(), other.size.to_string());
    if !(is_untouched_root(a) && is_untouched_root(b)) {
        values("mtime", time(one.mtime), time(other.mtime));
    }
    values("device", one.rdev.to_string(), other.rdev.to_string());
    values("link count", one.nlink.to_string(), other.nlink.to_string());
    let mut hidden = |what: String, same: bool| {
        if !same {
            found.push(Difference::Opaque(what));
        }
    };
    let same_xattrs = a.user_xattrs == b.user_xattrs;
    hidden("the extended attributes".to_owned(), same_xattrs);
    hidden("the symlink targets".to_owned(), a.target == b.target);
    if one.is_dir() {
        hidden(
            format!("the directory entries{}", differing_names(a, b)),
            a.content == b.content,
        );
    } else {
        hidden("the contents".to_owned(), a.content == b.content);
    }
    found
}

/// Returns whether `checked` is the root directory and may never have had an entry: it is empty, or
/// its counter of data changes is 0. (A crash can raise that counter without any change.) The mtime
/// of such a root is the brick's creation time, which differs between replicas.
fn is_untouched_root(checked: &CheckedObject) -> bool {
    let is_empty = checked.content == 0;
    checked
        .object
        .is_some_and(|it| it.gfid == Some(Gfid::ROOT) && (it.data_counter == 0 || is_empty))
}

fn time(time: Option<Time>) -> String {
    let time = time.unwrap_or_default();
    format!("{}.{:09}", time.secs, time.nanos)
}

/// Formats up to five entry names that differ between two replicas of a directory, as a suffix for
/// a message. Returns an empty string if no reported name differs, as when the bricks were not
/// asked for names.
fn differing_names(a: &CheckedObject, b: &CheckedObject) -> String {
    let by_name = |object: &CheckedObject| -> BTreeMap<String, Option<Gfid>> {
        let entry = |entry: &CheckedName| (entry.name.clone(), entry.gfid);
        object.names.iter().map(entry).collect()
    };
    let (of_a, of_b) = (by_name(a), by_name(b));
    let differing = |(name, gfid): &(&String, &Option<Gfid>)| {
        of_a.get(*name) != Some(gfid) || of_b.get(*name) != Some(gfid)
    };
    let names = of_a.iter().chain(&of_b).filter(differing);
    let mut names: Vec<String> = names.map(|(name, _)| format!("'{name}'")).collect();
    names.sort();
    names.dedup();
    let more = names.len().saturating_sub(NAMES_REPORTED_MAX);
    names.truncate(NAMES_REPORTED_MAX);
    match (names.is_empty(), more) {
        (true, _) => String::new(),
        (false, 0) => format!(" ({})", names.join(", ")),
        (false, more) => format!(" ({} and {more} more)", names.join(", ")),
    }
}

/// Returns the problems that `volume check` can see in a single replica of `object`: a leaked
/// unlinked object, stray directory entries, or a read error.
///
/// `is_open_somewhere` says whether any replica has the object open. If so, an object that is
/// marked as an orphan (unlinked, to be freed on last close) has not leaked.
fn local_problems(
    object: &CheckedObject,
    is_open_somewhere: bool,
) -> impl Iterator<Item = String> + '_ {
    let orphan = match object.orphan() {
        CheckedOrphan::CheckedNamed | CheckedOrphan::CheckedOpen => None,
        CheckedOrphan::CheckedIdle if is_open_somewhere => None,
        CheckedOrphan::CheckedIdle => Some("orphan handle: unlinked and not open, but not freed"),
        CheckedOrphan::CheckedUnmarked => {
            Some("orphan handle: has no directory entry and is not marked as an orphan")
        }
    };
    let strays = object.strays.iter();
    let strays =
        strays.map(|name| format!("stray directory entry '{name}' (not an object of the volume)"));
    let problem = (!object.problem.is_empty()).then(|| format!("unreadable: {}", object.problem));
    orphan
        .map(str::to_owned)
        .into_iter()
        .chain(strays)
        .chain(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(lo: u64, mode: u32) -> CheckedObject {
        let object = Object {
            mode,
            nlink: 1,
            ..Object::default()
        };
        CheckedObject {
            gfid: Some(Gfid { hi: 0, lo }),
            object: Some(object),
            ..CheckedObject::default()
        }
    }

    fn bricks() -> [String; 2] {
        ["a:/b".to_owned(), "c:/d".to_owned()]
    }

    #[test]
    fn rows_are_ordered_regardless_of_page_boundaries() {
        let file = |lo| object(lo, libc::S_IFREG);
        let mut merge = PageMerger::new(2, CheckOrder::CheckByGfid);
        let mut rows = Vec::new();
        let mut pages = [
            VecDeque::from([vec![file(1), file(2)], vec![], vec![file(5)]]),
            VecDeque::from([vec![file(2)], vec![file(3), file(5)]]),
        ];
        loop {
            while let Some(row) = merge.next_row() {
                let there: Vec<bool> = row.sides.iter().map(Option::is_some).collect();
                rows.push((row.gfid.lo, there[0], there[1]));
            }
            let needing_page = merge.bricks_needing_page();
            if needing_page.is_empty() {
                break;
            }
            for side in needing_page {
                let page = pages[side].pop_front().unwrap();
                let was_last = pages[side].is_empty();
                merge.push_page(side, page, was_last);
            }
        }
        let expected = [
            (1, true, false),
            (2, true, true),
            (3, false, true),
            (5, true, true),
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn each_difference_has_a_message() {
        let describe = |change: &dyn Fn(&mut CheckedObject), mode| {
            let mut other = object(7, mode);
            change(&mut other);
            let sides = vec![Some(object(7, mode)), Some(other)];
            let gfid = Gfid { hi: 0, lo: 7 };
            Row { gfid, sides }.problems(&bricks()).join("; ")
        };
        let file = libc::S_IFREG | 0o644;
        assert_eq!(describe(&|_| {}, file), "");
        let of_object = |change: fn(&mut Object)| {
            move |it: &mut CheckedObject| change(it.object.as_mut().unwrap())
        };
        let mode = describe(&of_object(|it| it.mode = libc::S_IFREG | 0o600), file);
        assert_eq!(mode, "mode: 100644 on a:/b, 100600 on c:/d");
        assert!(describe(&of_object(|it| it.size = 3), file).contains("size: 0 on"));
        assert!(describe(&of_object(|it| it.uid = 3), file).contains("owner: 0:0 on"));
        assert!(describe(&of_object(|it| it.nlink = 2), file).contains("link count: 1 on"));
        let later = of_object(|it| it.mtime = Some(Time { secs: 1, nanos: 5 }));
        assert!(describe(&later, file).contains("1.000000005 on c:/d"));
        assert!(describe(&|it| it.content = 1, file).contains("the contents differ on"));
        assert!(
            describe(&|it| it.user_xattrs = Some(1), file)
                .contains("the extended attributes differ")
        );
        assert!(
            describe(&|it| it.object = None, file).contains("present on a:/b but missing on c:/d")
        );
        let idle = describe(&|it| it.set_orphan(CheckedOrphan::CheckedIdle), file);
        assert!(
            idle.contains("orphan handle") && idle.ends_with("on c:/d"),
            "{idle}"
        );
        let mut open = object(7, file);
        open.set_orphan(CheckedOrphan::CheckedOpen);
        let mut idle = object(7, file);
        idle.set_orphan(CheckedOrphan::CheckedIdle);
        let kept = Row {
            gfid: Gfid { hi: 0, lo: 7 },
            sides: vec![Some(open), Some(idle)],
        };
        assert_eq!(kept.problems(&bricks()), Vec::<String>::new());
        let strays = describe(&|it| it.strays = vec!["x".to_owned()], file);
        assert_eq!(
            strays,
            "stray directory entry 'x' (not an object of the volume) on c:/d"
        );
        let named = |it: &mut CheckedObject| {
            it.content = 1;
            it.names = vec![CheckedName {
                name: "x".to_owned(),
                gfid: None,
            }];
        };
        let names = describe(&named, libc::S_IFDIR);
        assert_eq!(names, "the directory entries ('x') differ on a:/b and c:/d");
    }

    #[test]
    fn mtime_of_an_unused_root_directory_is_ignored() {
        let differ = |data_counter, content| {
            let [one, other] = [1, 2].map(|secs| CheckedObject {
                content,
                object: Some(Object {
                    gfid: Some(Gfid::ROOT),
                    mtime: Some(Time { secs, nanos: 0 }),
                    data_counter,
                    ..Object::default()
                }),
                ..CheckedObject::default()
            });
            differences(&one, &other).len()
        };
        assert_eq!([differ(0, 5), differ(7, 0), differ(7, 5)], [0, 0, 1]);
    }
}
