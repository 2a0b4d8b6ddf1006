//! The stream of registry views to one client.
//!
//! A failover changes the registry once per replica set. Sending each of those views to every client
//! at once would delay the commits that follow, so many clients get only the latest, at staggered times.
//!
//! A peer that has lost quorum receives no further views. It ends its streams, so that the clients
//! try other peers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{Stream, stream};
use mortar_proto::control::WatchViewRequest;
use mortar_proto::registry::{Inventory, ReplicaSet, Snapshot, Snapshots, View, Volume};
use mortar_sys::ProcessLocal;
use tokio::sync::watch::Receiver;

use super::LocalPeer;

/// This many streams get every view at once.
const PROMPT_STREAMS_MAX: u64 = 32;
/// Each further stream lengthens the period over which a view is sent by this much.
const STAGGER_MS: u64 = 3;
/// The limit of that period. It is well below the time that a client waits for a new layout.
const STAGGER_MAX_MS: u64 = 3_000;
/// Interval between the read barriers that confirm this peer's view while it has streams.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);

static STREAMS: ProcessLocal<AtomicU64> = ProcessLocal::new(AtomicU64::default);

struct ViewStream {
    views: Receiver<Arc<View>>,
    volume: String,
    /// Until the first item: the index of the view that the client has, or 0.
    known: Option<u64>,
}

/// Returns a stream of registry states from `views`: the current state, unless `request` says that
/// the client already has that version, and then later states. The stream ends when the registry
/// shuts down.
pub(super) fn stream(
    views: Receiver<Arc<View>>,
    request: WatchViewRequest,
) -> impl Stream<Item = View> {
    STREAMS.fetch_add(1, Ordering::Relaxed);
    let state = ViewStream {
        views,
        volume: request.volume,
        known: Some(request.after_index),
    };
    stream::unfold(state, |mut it| async move { Some((it.next().await?, it)) })
}

/// Signals `LocalPeer::isolated` whenever a quorum fails to confirm this peer's view. Runs until the
/// registry stops.
pub(super) async fn detect_isolation(inner: Weak<LocalPeer>) {
    loop {
        tokio::time::sleep(CONFIRM_INTERVAL).await;
        let Some(inner) = inner.upgrade().filter(|it| !*it.stopping.borrow()) else {
            return;
        };
        // An election can outlast one barrier, and is no reason to move all clients.
        if inner.isolated.receiver_count() > 0
            && !inner.seems_to_have_quorum().await
            && !inner.seems_to_have_quorum().await
        {
            inner.isolated.send_replace(());
        }
    }
}

impl ViewStream {
    async fn next(&mut self) -> Option<View> {
        let index = self.views.borrow().index;
        match self.known.take() {
            Some(known) if known == 0 || known != index => {}
            Some(_) => {
                self.views.wait_for(|it| it.index != index).await.ok()?;
            }
            None => {
                self.views.changed().await.ok()?;
                let others = STREAMS
                    .load(Ordering::Relaxed)
                    .saturating_sub(PROMPT_STREAMS_MAX);
                if others > 0 {
                    let delay_ms =
                        mortar_sys::random_below((others * STAGGER_MS).min(STAGGER_MAX_MS));
                    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                }
            }
        }
        let view = Arc::clone(&self.views.borrow_and_update());
        Some(match self.volume.is_empty() {
            true => View::clone(&view),
            false => for_mount(&view, &self.volume),
        })
    }
}

impl Drop for ViewStream {
    fn drop(&mut self) {
        STREAMS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the part of the registry state `view` that a mount of the volume `name` needs.
fn for_mount(view: &View, name: &str) -> View {
    let without_ancestry = |volume: &Volume| {
        let mut volume = Volume {
            revisions: Vec::new(),
            former_bricks: Vec::new(),
            ..volume.clone()
        };
        volume
            .sets
            .iter_mut()
            .for_each(|it: &mut ReplicaSet| it.history = Vec::new());
        let clients = view.security.iter().flat_map(|it| it.clients.values());
        let confining = BTreeSet::from_iter(clients.filter_map(|it| it.projects.get(name)));
        volume
            .quotas
            .iter_mut()
            .for_each(|it| it.projects.retain(|id, _| confining.contains(id)));
        let list = Vec::from_iter(
            volume
                .all_snapshots()
                .iter()
                .filter(|it| it.is_readable())
                .map(Snapshot::abridged),
        );
        volume.snapshots = volume.snapshots.as_ref().map(|all| Snapshots {
            list,
            open_era: all.open_era,
            project_eras: all.project_eras.clone(),
            shown: volume.shown_round().map_or(0, |it| it.id),
            ..Snapshots::default()
        });
        (name.to_owned(), volume)
    };
    View {
        index: view.index,
        pool: view.pool,
        generation: view.generation,
        level: view.level,
        peers: view.peers.clone(),
        // A mount reads from the replicas in its zone.
        inventory: view.inventory.as_ref().map(|it| Inventory {
            peers: it.peers.clone(),
            ..Inventory::default()
        }),
        security: view.security.as_ref().map(|it| it.public_part()),
        volumes: view
            .volumes
            .get(name)
            .map(without_ancestry)
            .into_iter()
            .collect(),
        ..View::default()
    }
}
