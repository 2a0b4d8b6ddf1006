//! Quota usage, which the brick derives from cached charges.

use mortar_common::ProjectId;
use mortar_proto::data::{FreeStep, SetAttrStep, Usage};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

#[test_macros::needs_root]
#[test]
fn usage_matches_the_disk_after_every_change() {
    let (fixture, mut random) = (Fixture::new(), StdRng::seed_from_u64(1));
    // A file that migrates away and back keeps its gfid.
    let (file, project) = (fixture.gfid(), ProjectId(7));
    let set_attr = |size, project| {
        Step::Setattr(SetAttrStep {
            gfid: Some(file),
            size,
            project,
            ..SetAttrStep::default()
        })
    };
    let mut links = None;
    for round in 0..1_000 {
        let size = random.random_range(0..20_000);
        let change = match (links, random.random_range(0..6)) {
            (None, _) => {
                fixture.apply(create(Gfid::ROOT, "file", file, libc::S_IFREG | 0o644));
                fixture.apply(set_attr(None, project.0))
            }
            (Some(0), 0) => fixture.apply(Step::Free(FreeStep {
                gfid: Some(file),
                lost_path: None,
            })),
            (_, 0) => fixture.apply(unlink(Gfid::ROOT, "file", file, random.random())),
            (_, 1) => fixture.apply(set_attr(Some(size), 0)),
            (_, 2) => fixture.write(file, size, &[]),
            _ => fixture.write(file, size, &[1; 3_000]),
        };
        let found = fixture.brick().object(file).ok();
        links = found.map(|it| it.nlink);
        let expected = found.map(|it| Usage::of_file(it.size)).unwrap_or_default();
        assert_eq!(
            fixture.brick().usage_of(&[project]),
            expected,
            "round {round}: {change:?}"
        );
    }
}
