//! Files that both sides of a split-brain changed, and how the conflicts are resolved.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc;

use mortar_proto::control::CopyRole;
use tests::cluster::{VOLUME, wait_until};

use super::{FENCED_LOG, MERGE_TIMEOUT, SIDES, SplitBrain, UNSYNCED_LOSS_LOG, read};

/// Sets the volume option `option` (if not empty) and causes a split-brain in which both sides
/// change the same files. Either side can survive. Also returns the file `a`, held open on gfs01
/// throughout.
fn cause_conflicts(option: &str) -> (SplitBrain, File) {
    let split = SplitBrain::new(|root| {
        for name in ["a", "b", "c", "quiet"] {
            fs::write(root.join(name), "before").unwrap();
        }
    });
    assert_eq!(split.cluster.primary(VOLUME).name, "gfs01");
    if !option.is_empty() {
        let set = format!("volume set {VOLUME} {option}");
        split.cluster.mortar("gfs01", &set).ok();
    }
    let (opened, open_file) = mpsc::channel();
    split.diverge(
        |root| {
            fs::write(root.join("a"), "a of one").unwrap();
            opened.send(File::open(root.join("a")).unwrap()).unwrap();
            fs::write(root.join("b"), "b of one").unwrap();
            fs::write(root.join("c"), "c of one, the longer").unwrap();
            fs::write(root.join("new"), "new of one").unwrap();
        },
        |root| {
            // These writes are later than those of the other side.
            fs::write(root.join("a"), "a of two").unwrap();
            fs::write(root.join("b"), "b of two").unwrap();
            fs::write(root.join("c"), "c of two").unwrap();
            fs::write(root.join("new"), "new of two").unwrap();
            fs::write(root.join("of-two"), "two").unwrap();
        },
    );
    (split, open_file.recv().unwrap())
}

#[test(guarantee)]
fn conflicting_files_return_eio_until_resolved() {
    let (split, still_open) = cause_conflicts("");
    split.wait_merged();
    split.wait_on_both_mounts("the conflicting files return EIO", |root| {
        ["a", "b", "c", "new"].iter().all(|name| {
            let read = fs::read(root.join(name));
            read.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
        })
    });
    drop(still_open);
    let written = fs::write(split.mounts[1].join("a"), "a third").unwrap_err();
    assert_eq!(written.raw_os_error(), Some(libc::EIO));
    // Files without a conflict remain usable.
    assert_eq!(read(split.mounts[0].join("quiet")).unwrap(), "before");
    split.wait_on_both_mounts("the file created on only one side is visible", |root| {
        read(root.join("of-two")).as_deref() == Some("two")
    });
    fs::write(split.mounts[1].join("quiet"), "after").unwrap();

    // Both versions are readable: the fenced one through the mount, the surviving one at the file's
    // path on a brick.
    let versions = split.conflict_versions();
    let names: Vec<&str> = versions.iter().map(|(path, _)| path.as_str()).collect();
    assert_eq!(names, ["/a", "/b", "/c", "/new"]);
    let texts: Vec<String> = versions
        .iter()
        .map(|(_, at)| read(at.clone()).unwrap())
        .collect();
    let (fenced, surviving) = match texts[0] == "a of one" {
        true => (
            ["a of one", "b of one", "c of one, the longer", "new of one"],
            "a of two",
        ),
        false => (
            ["a of two", "b of two", "c of two", "new of two"],
            "a of one",
        ),
    };
    assert_eq!(texts, fenced);
    // The surviving replica lists the conflict before the other brick is healed.
    for host in SIDES {
        let what = format!("{host} has the surviving version");
        let file = split.cluster.brick(host).join("a");
        wait_until(MERGE_TIMEOUT, &what, || {
            read(file.clone()).as_deref() == Some(surviving)
        });
    }
    split.wait_merged();

    // Resolve each file separately, each with a different policy.
    let spec = |host: &str| split.cluster.host(host).brick_spec("glusterfs/distributed");
    let resolve = |how: &str| split.heal(&format!("split-brain {how}"));
    assert_eq!(resolve("latest-mtime /a").trim(), "Healed /a.");
    assert_eq!(
        resolve(&format!("source-brick {} /b", spec("gfs01"))).trim(),
        "Healed /b."
    );
    assert_eq!(resolve("bigger-file /c").trim(), "Healed /c.");
    let rest = resolve(&format!("source-brick {}", spec("gfs02")));
    assert_eq!(rest.trim(), "Number of healed entries: 1");
    let again = split.cluster.mortar(
        "gfs01",
        &format!("volume heal {VOLUME} split-brain bigger-file /a"),
    );
    assert!(again.refused().contains("File not in split-brain"));
    for (name, text) in [
        ("a", "a of two"),
        ("b", "b of one"),
        ("c", "c of one, the longer"),
        ("new", "new of two"),
    ] {
        split.wait_on_both_mounts(&format!("{name} is resolved"), |root| {
            read(root.join(name)).as_deref() == Some(text)
        });
    }
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

/// Returns the host whose version of the only conflict is saved, and that version's path.
/// Each side has written its host name.
fn saved_version(split: &SplitBrain) -> (String, PathBuf) {
    split.wait_merged();
    let saved = split.conflict_versions().remove(0).1;
    (read(saved.clone()).unwrap(), saved)
}

#[test]
fn a_saved_version_wins_under_all_hard_links_of_its_file() {
    let split = SplitBrain::new(|root| {
        fs::write(root.join("file"), "the content before").unwrap();
        fs::hard_link(root.join("file"), root.join("link")).unwrap();
    });
    split.diverge(
        |root| fs::write(root.join("file"), SIDES[0]).unwrap(),
        |root| fs::write(root.join("file"), SIDES[1]).unwrap(),
    );
    let (host, saved) = saved_version(&split);
    let moved = fs::rename(saved, split.mounts[0].join("file"));
    assert_eq!(moved.unwrap_err().raw_os_error(), Some(libc::EMLINK));
    let brick = split
        .cluster
        .host(&host)
        .brick_spec("glusterfs/distributed");
    split.heal(&format!("split-brain source-brick {brick} /file"));
    split.wait_on_both_mounts("both names have the chosen version", |root| {
        ["file", "link"].iter().all(|name| {
            read(root.join(name)).as_ref() == Some(&host)
                && fs::metadata(root.join(name)).unwrap().nlink() == 2
        })
    });
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

#[test]
fn the_replacement_of_a_brick_does_not_select_the_other_side() {
    let split = SplitBrain::new(|root| fs::write(root.join("file"), "before").unwrap());
    split.diverge(
        |root| fs::write(root.join("file"), SIDES[0]).unwrap(),
        |root| fs::write(root.join("file"), SIDES[1]).unwrap(),
    );
    let (host, saved) = saved_version(&split);
    let peer = split.cluster.host(&host);
    let [old, new] = ["glusterfs/distributed", "new"].map(|it| peer.brick_spec(it));
    let replace = format!("volume replace-brick {VOLUME} {old} {new} commit force");
    peer.mortar(&replace).ok();
    split.wait_merged();
    for file in ["/file", ""] {
        let choose = format!("volume heal {VOLUME} split-brain source-brick {new} {file}");
        let refusal = peer.mortar(choose.trim()).refused();
        assert!(refusal.contains("has been replaced"), "{refusal}");
    }
    fs::rename(saved, split.mounts[0].join("file")).unwrap();
    assert_eq!(read(split.mounts[0].join("file")), Some(host));
}

#[test]
fn favorite_child_policy_resolves_conflicts_automatically() {
    let (split, _) = cause_conflicts("cluster.favorite-child-policy mtime");
    split.wait_merged();
    for (name, text) in [("a", "a of two"), ("c", "c of two"), ("new", "new of two")] {
        split.wait_on_both_mounts(
            &format!("{name} has the version with the later mtime"),
            |root| read(root.join(name)).as_deref() == Some(text),
        );
    }
    assert_eq!(split.conflict_versions(), Vec::new());
    split.finish();
}

/// Causes a split-brain that is not merged automatically. Returns it with the fenced side and the
/// serving side, in that order.
///
/// The registry usually commits the old primary's epoch, but the other side's can arrive first.
fn unmerged_split_brain() -> (SplitBrain, [Side; 2]) {
    let (split, _) = cause_conflicts("cluster.split-unit volume");
    let mut sides =
        [("gfs02", "a of two"), ("gfs01", "a of one")].map(|(host, a)| Side { host, a });
    wait_until(MERGE_TIMEOUT, "the registry has chosen a side", || {
        let volume = split.cluster.volume(VOLUME);
        let epoch = volume.sets[0].epoch.clone().unwrap();
        let is_chosen = epoch.in_sync.len() == 1;
        if is_chosen && epoch.primary == volume.bricks[1].id {
            sides.reverse();
        }
        is_chosen
    });
    wait_until_changes_listed(&split, &sides[0]);
    (split, sides)
}

struct Side {
    host: &'static str,
    /// This side's content of the file `a`.
    a: &'static str,
}

fn wait_until_changes_listed(split: &SplitBrain, fenced: &Side) {
    wait_until(MERGE_TIMEOUT, "the fenced side lists its changes", || {
        let report = split.cluster.host(fenced.host).heal_info(VOLUME);
        let mut bricks = report.into_iter().flat_map(|report| report.bricks);
        bricks.any(|it| it.host == fenced.host && it.closed && it.split_brain > 0)
    });
}

#[test]
fn fenced_side_can_serve_when_the_other_is_permanently_lost() {
    let (split, [fenced, serving]) = unmerged_split_brain();
    split.cluster.host(serving.host).kill_brickd();
    let left = split.cluster.host(fenced.host);
    let mut output = String::new();
    wait_until(
        MERGE_TIMEOUT,
        "volume status suggests the recovery commands",
        || {
            output = left.mortar("volume status v01").combined_output();
            output.contains("permanently lost, run 'mortar registry recover")
        },
    );
    let (_, cure) = output.split_once("permanently lost, run").unwrap();
    for command in cure.split("'mortar ").skip(1).take(2) {
        left.mortar(command.split('\'').next().unwrap()).ok();
    }
    let mount = left.mount(&format!("{}:/v01", fenced.host), "");
    assert_eq!(read(mount.join("a")).unwrap(), fenced.a);
}

#[test]
fn split_unit_volume_waits_for_the_administrator() {
    let (split, [fenced, serving]) = unmerged_split_brain();
    let [host, other] = [&fenced, &serving].map(|side| split.cluster.host(side.host));
    assert!(split.heal("info split-brain").contains("/new"));
    assert!(!split.cluster.brick("gfs01").join("of-two").exists());
    for side in [&fenced, &serving] {
        assert_eq!(
            read(split.cluster.brick(side.host).join("a")).unwrap(),
            side.a
        );
    }
    // The fenced side's state survives a crash of its brickd.
    host.kill_brickd();
    host.start_brickd();
    wait_until_changes_listed(&split, &fenced);

    let refusal = host
        .mortar("volume heal v01 split-brain latest-mtime /a")
        .refused();
    assert!(
        refusal.contains("split-brain source-brick BRICK"),
        "{refusal}"
    );

    let spec = host.brick_spec("glusterfs/distributed");
    // Forcing the fenced brick to start is rejected: it would stay fenced, and get the other one
    // fenced too.
    other.kill_brickd();
    let refusal = host
        .mortar(&format!("volume start {VOLUME} force {spec}"))
        .refused();
    assert!(
        refusal.contains("is fenced because of a split-brain"),
        "{refusal}"
    );
    assert!(refusal.contains("source-brick"), "{refusal}");
    other.start_brickd();
    // The choice discards only the epochs that exist when it is made.
    wait_until(MERGE_TIMEOUT, "the restarted brick is primary", || {
        let mut bricks = other.brick_states(VOLUME).into_iter().flatten();
        bricks.any(|brick| brick.host == serving.host && brick.role() == CopyRole::CopyPrimary)
    });
    wait_until_changes_listed(&split, &fenced);
    let output = split.heal(&format!("split-brain source-brick {spec}"));
    assert!(
        output.contains("the volume continues from this brick"),
        "{output}"
    );
    split.wait_merged();
    let of_two = (fenced.host == "gfs02").then_some("two");
    for (name, text) in [
        ("a", Some(fenced.a)),
        ("of-two", of_two),
        ("quiet", Some("before")),
    ] {
        split.wait_on_both_mounts(&format!("{name} matches the chosen brick"), |root| {
            read(root.join(name)).as_deref() == text
        });
    }
    split.finish_allowing(&[FENCED_LOG, UNSYNCED_LOSS_LOG]);
}
