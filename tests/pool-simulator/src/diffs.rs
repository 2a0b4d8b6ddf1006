//! Checks `snapshot diff` against a comparison of both trees.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::pool::eventually;
use crate::snapshots::{Image, image};
use crate::world::{TOP, World};

/// Returns the tree at the volume's path `top`, with full paths. Directories lack their mtime.
fn tree(world: &World, top: &str, snapshot: Option<&str>) -> Image {
    let shown = snapshot.map_or(top.to_owned(), |it| {
        top.replacen(TOP, &format!("{TOP}/.snaps/{it}"), 1)
    });
    let seen = eventually("a tree is read", || image(&world.apps()[0], &shown));
    let essence = |text: String| match text.contains("bytes") {
        true => text,
        false => text.split(',').next().unwrap().to_owned(),
    };
    let owner_and_xattrs = |path: &str| {
        let (app, mut xattrs) = (&world.apps()[0], BTreeMap::new());
        for name in app.xattr_names(path)? {
            xattrs.insert(name.clone(), app.xattr(path, &name)?);
        }
        app.stat(path)
            .map(|it| format!(", {}:{}, {xattrs:?}", it.uid, it.gid))
    };
    let entry = |(below, text)| {
        let rest = eventually("attributes are read", || {
            owner_and_xattrs(&format!("{shown}{below}"))
        });
        (format!("{top}{below}"), essence(text) + &rest)
    };
    seen.into_iter().map(entry).collect()
}

/// Checks that the differences below `top` between two snapshots, or between one and the present if
/// the second name is empty, turn the older tree into the newer one, and list nothing else. Returns
/// the reply.
pub fn check(world: &World, [older, newer]: [&str; 2], top: &str) -> Value {
    let words = format!("--json snapshot diff {older} {newer}");
    let reply = eventually("the snapshots are compared", || {
        world.pool.mortar(words.trim())
    });
    let reply: Value = serde_json::from_str(&reply).unwrap();
    let (old, new) = (
        tree(world, top, Some(older)),
        tree(world, top, Some(newer).filter(|it| !it.is_empty())),
    );
    let changes = reply["changes"].as_array().unwrap();
    let text = |change: &Value, key: &str| change[key].as_str().unwrap().to_owned();
    let is_below = |path: &String| path == top || path.starts_with(&format!("{top}/"));
    let of_kind = |kind: &'static str| changes.iter().filter(move |it| it["change"] == kind);
    let [added, changed, removed] = ["added", "changed", "removed"]
        .map(|kind| BTreeSet::from_iter(of_kind(kind).map(|it| text(it, "path")).filter(is_below)));
    let renamed =
        BTreeMap::from_iter(of_kind("renamed").map(|it| (text(it, "old_path"), text(it, "path"))));

    // A parent precedes its entries.
    let mut moved_to = BTreeMap::<&String, String>::new();
    for path in old.keys().filter(|it| !removed.contains(*it)) {
        let (parent, name) = path.rsplit_once('/').unwrap();
        let with_parent = moved_to
            .get(&parent.to_owned())
            .map(|it| format!("{it}/{name}"));
        moved_to.insert(
            path,
            renamed
                .get(path)
                .cloned()
                .or(with_parent)
                .unwrap_or(path.clone()),
        );
    }
    let mut replayed = Vec::from_iter(moved_to.values().chain(&added));
    replayed.sort();
    assert_eq!(replayed, Vec::from_iter(new.keys()), "{words}: {reply}");
    let differing = moved_to.iter().filter(|(from, to)| old[**from] != new[*to]);
    let differing = BTreeSet::from_iter(differing.map(|it| it.1.clone()));
    // A restore replaces files by equal copies, which count as changed.
    if world.pool.command("snapshot jobs").contains("completed") {
        assert!(
            differing.is_subset(&changed),
            "{words}: {differing:?}, {reply}"
        );
        return reply;
    }
    assert_eq!(differing, changed, "{words}: {reply}");
    for (from, to) in removed
        .iter()
        .flat_map(|from| added.iter().map(move |to| (from, to)))
    {
        let is_file = old[from].contains("bytes") && !old[from].contains(" 0 bytes");
        assert!(
            !is_file || old[from] != new[to],
            "{from} was renamed to {to}: {reply}"
        );
    }
    reply
}
