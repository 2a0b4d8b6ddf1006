//! Tests of conflict resolution after a merge, by favorite-child policy or by command.

use brickd_options::FavoriteChildPolicy;
use mortar_common::BrickId;

use super::test_replica::{Random, TestSide};
use super::{FENCED_BRICK, merge, seeds, versions};
use crate::split_brain::resolve::resolve_all;

#[test_macros::needs_root]
#[test]
fn policy_or_command_resolves_every_conflict() {
    let mut decided = 0;
    for seed in 0..seeds() / 2 {
        let mut random = Random(seed);
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        let (change, payload) = survivor.create_file("file");
        fenced.apply(&change, &payload);
        survivor.enter_standalone();
        fenced.enter_standalone();
        survivor.overwrite("/file", b"of the base");
        fenced.overwrite("/file", b"of the other");
        fenced.overwrite("/file", b"of the other side");
        let policy = match random.below(3) {
            0 => FavoriteChildPolicy::Size,
            1 => FavoriteChildPolicy::Mtime,
            _ => FavoriteChildPolicy::None,
        };
        let report = merge(&survivor, &fenced, policy).unwrap();
        if policy == FavoriteChildPolicy::None {
            assert_eq!((report.conflicts, versions(&survivor).len()), (1, 1));
            let chosen = if random.below(2) == 0 {
                FENCED_BRICK
            } else {
                BrickId(1)
            };
            assert_eq!(resolve_all(&survivor, &|_| None, chosen).unwrap(), 1);
            let wanted: &[u8] = match chosen {
                FENCED_BRICK => b"of the other side",
                _ => b"of the base",
            };
            assert_eq!(survivor.tree()["/file"].content.as_deref(), Some(wanted));
            decided += 1;
        } else {
            let wanted: &[u8] = b"of the other side";
            assert_eq!(survivor.tree()["/file"].content.as_deref(), Some(wanted));
        }
        assert_eq!(versions(&survivor), []);
    }
    assert!(decided > 0);
}

/// A conflict is resolved on the renamed file even though its recorded path now refers to another
/// file.
#[test_macros::needs_root]
#[test]
fn renamed_file_is_resolved_at_its_current_path() {
    let (survivor, fenced) = (TestSide::new(), TestSide::new());
    let (change, payload) = survivor.create_file("file");
    fenced.apply(&change, &payload);
    survivor.enter_standalone();
    fenced.enter_standalone();
    survivor.overwrite("/file", b"of the base");
    fenced.overwrite("/file", b"of the other");
    merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
    survivor.move_to("/file", "", "moved");
    survivor.create_file("file");
    survivor.overwrite("/file", b"another file");
    let error = resolve_all(&survivor, &|_| None, FENCED_BRICK).unwrap_err();
    assert!(error.to_string().contains("has been renamed"), "{error}");
    let where_is = |_| Some("/moved".to_owned());
    assert_eq!(resolve_all(&survivor, &where_is, FENCED_BRICK).unwrap(), 1);
    for (path, content) in [("/moved", "of the other"), ("/file", "another file")] {
        let found = survivor.tree()[path].content.clone();
        assert_eq!(found.as_deref(), Some(content.as_bytes()));
    }
}

/// A conflict that needs manual resolution does not prevent resolving the others.
#[test_macros::needs_root]
#[test]
fn resolve_all_continues_past_unresolvable_conflicts() {
    let (survivor, fenced) = (TestSide::new(), TestSide::new());
    for name in ["a", "z"] {
        let (change, payload) = survivor.create_file(name);
        fenced.apply(&change, &payload);
    }
    survivor.enter_standalone();
    fenced.enter_standalone();
    survivor.create_directory("mixed");
    survivor.create_file_in("/mixed", "inside");
    fenced.create_file("mixed");
    fenced.overwrite("/mixed", b"a file there");
    for name in ["/a", "/z"] {
        survivor.overwrite(name, b"of the base");
        fenced.overwrite(name, b"of the other");
    }
    merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
    assert_eq!(versions(&survivor).len(), 3);
    let error = resolve_all(&survivor, &|_| None, FENCED_BRICK)
        .unwrap_err()
        .to_string();
    let begins = "resolved split-brain for 2 files; cannot resolve /mixed: the path is a directory on one \
         replica";
    assert!(error.starts_with(begins), "{error}");
    for name in ["/a", "/z"] {
        let content = &survivor.tree()[name].content;
        assert_eq!(content.as_deref(), Some(&b"of the other"[..]));
    }
    assert_eq!(versions(&survivor).len(), 1);
}
