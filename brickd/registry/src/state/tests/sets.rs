//! Tests for adding replica sets and rebalancing.

use mortar_common::Gfid;
use mortar_common::placement::{Layout, SLOTS, Slot};
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::{
    AddSets, DrainSet, MoveRoot, Rebalance, RebalanceStatus, SetRebalance,
};

use super::*;

/// Builds the command that adds one replica set of `bricks` to a volume that has `sets` sets.
fn add_one_set(sets: u32, bricks: &[Brick]) -> AddSets {
    AddSets {
        volume: "v01".to_owned(),
        expect_layout_version: u64::from(sets) - 1,
        bricks: bricks.to_vec(),
        sets: vec![ReplicaSet {
            index: sets,
            bricks: bricks.iter().map(|brick| brick.id).collect(),
            ..ReplicaSet::default()
        }],
        layout: to_ranges(&Layout::even(sets).with_more_sets(sets, 1)),
        limits: None,
        from_us: u64::from(sets) * 100,
    }
}

fn add(command: AddSets) -> Command {
    super::command(What::AddSets(command))
}

#[test]
fn adding_a_replica_set_is_idempotent() {
    let mut view = started_with_a_spare();
    let new = [new_brick(77, 3, "/b"), new_brick(78, 1, "/more")];
    let grow = add(add_one_set(1, &new));
    assert_applied(&mut view, &grow);
    let volume = view.volumes["v01"].clone();
    assert_eq!((volume.sets.len(), volume.bricks.len()), (2, 4));
    let layout = volume.layout().unwrap();
    assert_eq!(layout.ranges(), Layout::even(2).ranges());
    let born = |clock_us| Gfid::new(Slot::new(SLOTS - 1), clock_us, 4);
    assert_eq!([99, 100].map(|it| layout.home_of(born(it)).0), [0, 1]);
    assert_eq!(volume.layout_version, 1);
    // A retry succeeds and changes nothing.
    assert_applied(&mut view, &grow);
    assert_eq!(view.volumes["v01"], volume);
    let other = [new_brick(79, 3, "/c"), new_brick(80, 1, "/c")];
    let late = add_one_set(1, &other);
    assert_rejected(&mut view, &add(late), "was changed concurrently");
    assert_applied(&mut view, &add(add_one_set(2, &other)));
}

#[test]
fn an_invalid_replica_set_is_rejected() {
    let mut view = started_with_a_spare();
    let new = || [new_brick(77, 3, "/b"), new_brick(78, 1, "/more")];
    assert_rejected(
        &mut view,
        &add(add_one_set(1, &new()[..1])),
        "would have 1 bricks instead of 2",
    );
    let mut gap = add_one_set(1, &new());
    gap.sets[0].index = 2;
    assert_rejected(&mut view, &add(gap), "the next replica set");
    let mut nowhere = add_one_set(1, &new());
    nowhere.layout[1].set = 5;
    assert_rejected(
        &mut view,
        &add(nowhere),
        "assigns hash slots to a replica set",
    );
    let twice = [new_brick(77, 3, "/b"), new_brick(78, 3, "/b")];
    assert_rejected(&mut view, &add(add_one_set(1, &twice)), "already part");
}

#[test]
fn rebalance_requires_several_replica_sets() {
    let mut view = started_with_a_spare();
    let rebalance = |status: RebalanceStatus| {
        let rebalance = Rebalance {
            id: 5,
            status: status.into(),
            since_secs: 7,
        };
        super::command(What::SetRebalance(SetRebalance {
            volume: "v01".to_owned(),
            rebalance: Some(rebalance),
        }))
    };
    let start = rebalance(RebalanceStatus::RebalanceRuns);
    assert_rejected(&mut view, &start, "nothing to rebalance");
    let new = [new_brick(77, 3, "/b"), new_brick(78, 1, "/more")];
    assert_applied(&mut view, &add(add_one_set(1, &new)));
    assert!(!view.volumes["v01"].layout().unwrap().has_migrated());
    assert_applied(&mut view, &start);
    assert_applied(&mut view, &rebalance(RebalanceStatus::RebalanceStopped));
    let volume = &view.volumes["v01"];
    // Files that have already migrated stay where they are.
    assert!(volume.layout().unwrap().has_migrated());
    assert_eq!(volume.layout_version, 2);
}

#[test]
fn a_volume_grows_and_shrinks_any_number_of_times() {
    let mut view = started_with_a_spare();
    for index in 1..100 {
        let (volume, name) = (&view.volumes["v01"], "v01".to_owned());
        let bricks = [1, 3]
            .map(|peer| new_brick(1_000 * peer + u64::from(index), peer, &format!("/b{index}")));
        let grow = AddSets {
            expect_layout_version: volume.layout_version,
            layout: to_ranges(&volume.layout().unwrap().with_more_sets(index, 1)),
            ..add_one_set(index, &bricks)
        };
        assert_applied(&mut view, &add(grow));
        let drain = |set, drain| DrainSet {
            volume: name.clone(),
            set,
            drain,
        };
        let [start, start_last] =
            [index - 1, index].map(|set| command(What::DrainSet(drain(set, 7))));
        let retire = |id| command(What::RetireSet(drain(index - 1, id)));
        assert_applied(&mut view, &start);
        assert_rejected(&mut view, &start_last, "no other replica set");
        assert_rejected(&mut view, &retire(7), "not known to be empty");
        let root = MoveRoot {
            volume: name.clone(),
            from: index - 1,
            to: index,
        };
        assert_applied(&mut view, &command(What::MoveRoot(root)));
        assert_rejected(&mut view, &retire(8), "not known to be empty");
        assert_applied(&mut view, &retire(7));
    }
    let volume = &view.volumes["v01"];
    assert_eq!((volume.bricks.len(), volume.former_layouts.len()), (2, 64));
    // Pointers from before the first drain still need their layout.
    assert_eq!(volume.former_layouts[1].until_us, 200);
    assert_eq!(volume.layout().unwrap().home_of(Gfid::ROOT).0, 99);
}
