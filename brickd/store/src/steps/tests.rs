use super::*;

#[test]
fn fallocate_changes_its_range_or_the_file_tail_or_nothing() {
    let here = Some(10..15);
    let behind = Some(10..END_OF_FILE);
    for (mode, changed) in [
        (0, None),
        (libc::FALLOC_FL_KEEP_SIZE, None),
        (
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            here.clone(),
        ),
        (libc::FALLOC_FL_ZERO_RANGE, here),
        (libc::FALLOC_FL_COLLAPSE_RANGE, behind.clone()),
        (libc::FALLOC_FL_INSERT_RANGE, behind),
    ] {
        assert_eq!(
            range_changed_by_fallocate(mode as u32, 10, 5),
            changed,
            "{mode}"
        );
    }
}

/// A rename is the step with the most effects.
#[test]
fn all_effects_of_a_rename_fit() {
    let [moved, replaced, whiteout] = [5, 6, 7].map(|lo| Some(Gfid { hi: 0, lo }));
    let step = Step::Rename(RenameStep {
        from_parent: Some(Gfid::SPLIT),
        to_parent: Some(Gfid::ROOT),
        gfid: moved,
        replaced,
        whiteout,
        moves_directory: true,
        ..Default::default()
    });
    assert_eq!(effects_of(&step).len(), 6);
    assert!(has_effect(&step, |it| *it == Effect::MovesDirectory));
    assert!(changes_entry_in(&step, Gfid::ROOT) && changes_entry_in(&step, Gfid::SPLIT));
    assert!(moves_out_of(&step, Gfid::SPLIT) && !moves_out_of(&step, Gfid::ROOT));
}

#[test]
fn whiteout_of_a_pointer_changes_an_entry_of_the_visible_directory() {
    let [pointers, moved, replaced, whiteout] = [4, 5, 6, 7].map(|lo| Some(Gfid { hi: 9, lo }));
    let step = Step::Rename(RenameStep {
        from_parent: pointers,
        to_parent: pointers,
        gfid: moved,
        replaced,
        whiteout,
        from_shown_in: Some(Gfid::ROOT),
        to_shown_in: Some(Gfid::ROOT),
        ..Default::default()
    });
    assert_eq!(effects_of(&step).len(), 8);
    assert!(changes_entry_in(&step, Gfid::ROOT));
}

#[test]
fn largest_rename_keeps_its_last_effect() {
    let any = Some(Gfid::ROOT);
    let step = Step::Rename(RenameStep {
        from_parent: any,
        to_parent: any,
        gfid: any,
        replaced: any,
        whiteout: any,
        from_shown_in: any,
        to_shown_in: any,
        moves_directory: true,
        ..Default::default()
    });
    assert!(matches!(
        effects_of(&step).last(),
        Some(Effect::MovesDirectory)
    ));
}
