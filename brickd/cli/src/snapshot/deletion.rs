//! `snapshot delete`, and its question, which says what the deletion frees.

use mortar_admin_common::snapshots::space::Space;
use mortar_proto::control::VolumeSnapshotRequest;
use mortar_proto::control::volume_snapshot_request::What;
use mortar_proto::registry::{SnapshotIds, View};

use super::{Selection, call, element_of, listing, measure, select};
use crate::format::format_bytes;
use crate::gluster::xml::Element;
use crate::prompt::Prompter;
use crate::session::Session;
use crate::{Failure, Report};

/// What happens to the programs that are reading a deleted snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    Continue,
    Fail,
}

/// Deletes the snapshots that `words` select.
pub async fn run(
    view: &View,
    words: &[String],
    readers: Readers,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let mut view = view.clone();
    if readers == Readers::Fail {
        show_lingering(&mut view, words);
    }
    let (selected, mut text) = (select(&view, words)?, String::new());
    if let Some((_, held)) = selected.iter().find(|it| it.1.is_held) {
        return Err(Failure(format!(
            "{0} is held: run 'mortar snapshot release {0}' first",
            held.name
        )));
    }
    if selected.is_empty() {
        text += listing::NONE;
    } else {
        let question = question(&selected, session).await;
        session.prompter().confirm("snapshot delete", &question)?;
    }
    for group in selected.chunk_by(|one, other| one.0.name == other.0.name) {
        let ids = group.iter().map(|it| it.1.id).collect();
        let request = VolumeSnapshotRequest {
            volume: group[0].0.name.clone(),
            what: Some(What::Delete(SnapshotIds { ids })),
            force: readers == Readers::Fail,
            doomed: Vec::new(),
        };
        let (note, _) = call(session, request).await?;
        for (_, snapshot) in group {
            text += &format!(
                "snapshot delete: {}: snap removed successfully\n",
                snapshot.name
            );
        }
        text.extend(note.lines().flat_map(|it| [it, "\n"]));
    }
    let each = selected
        .iter()
        .map(|it| element_of(it.1).field("status", "Success"));
    let xml = Element::new("snapDelete").child(Element::new("snapshots").children(each));
    Ok(Report::message(text).with_xml(xml))
}

/// Lets `words` select the snapshots in `view` that linger for their readers. A name selects only
/// one snapshot, so a lingering one keeps its former name only if no other has taken that.
fn show_lingering(view: &mut View, words: &[String]) {
    let listed = view.volumes.values().flat_map(|it| it.ready_snapshots());
    let taken = Vec::from_iter(listed.map(|it| it.name.clone()));
    let all = view.volumes.values_mut().flat_map(|it| &mut it.snapshots);
    for snapshot in all
        .flat_map(|it| &mut it.list)
        .filter(|it| it.is_lingering())
    {
        if taken.contains(&snapshot.name) || words.contains(&snapshot.lingering_name()) {
            snapshot.name = snapshot.lingering_name();
        }
        snapshot.deleted_secs = 0;
    }
}

async fn question(selected: &Selection<'_>, session: &Session<'_>) -> String {
    let mut text = match &selected[..] {
        [(_, only)] => format!("The snapshot {} is deleted for good.", only.name),
        all => format!("{} snapshots are deleted for good.", all.len()),
    };
    // A measurement can be slow, and a script would not read it.
    if matches!(session.prompter(), Prompter::Stdin)
        && let Some((space, freed)) = space_and_gain(selected, session).await
    {
        text += &format!(" That frees {}.", format_bytes(freed));
        if space > freed {
            text += &format!(
                " Other snapshots still need {}.",
                format_bytes(space - freed)
            );
        }
    }
    let of_kubernetes = selected
        .iter()
        .filter(|it| it.1.is_claimed && it.1.alias_of.is_none());
    if let count @ 1.. = of_kubernetes.count() {
        text += &format!(" Kubernetes owns {count}, and will still list them as ready.");
    }
    text + " Do you want to continue?"
}

/// Returns the space of the `selected` snapshots, and the part of it that their deletion frees.
async fn space_and_gain(selected: &Selection<'_>, session: &Session<'_>) -> Option<(u64, u64)> {
    let mut sums = (0, 0);
    for group in selected.chunk_by(|one, other| one.0.name == other.0.name) {
        let (volume, snapshots) = (group[0].0, Vec::from_iter(group.iter().map(|it| it.1)));
        let ids = Vec::from_iter(snapshots.iter().map(|it| it.id));
        let lists = measure(session, volume, &ids).await.ok()?;
        let space = Space::new(volume, &lists, &ids);
        sums.0 += space.of_all(snapshots.iter().copied())?;
        sums.1 += space.freed_by(&snapshots)?;
    }
    Some(sums)
}
