//! Builds the file system of a mount: with new sessions, or with those of a dead client process.

use std::sync::Arc;
use std::time::Duration;

use mortar_client::records::Store;
use mortar_client::router::Router;
use mortar_client::session::open_state::OpenTable;
use mortar_client::session::{Lineage, MountInfo};
use mortar_client::view::{FIRST_VIEW_TIMEOUT, Host, ViewWatch, Volume};
use mortar_net::{Dialer, KeyDir};
use mortar_proto::data::SessionOpen;
use mortar_proto::mount::{Identity, MountedSnapshot};
use mortar_proto::registry::VolumeStatus;

use super::print_notice;
use crate::fs::{Fs, Settings, Succession};
use crate::options::{FuseLoop, INODE_LIMIT, MountOptions};

/// How long a new executable may take to reach the pool. The keeper waits 5 s for it.
const POOL_CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// Opens sessions with the volume, and returns the file system that the kernel's requests go to.
pub fn connect(options: &MountOptions, store: Store) -> Result<Arc<Fs>, String> {
    // A real volume of that name takes precedence.
    if let ("snaps", [snapshot, volume, path @ ..]) = (options.volume.as_str(), &options.subdir[..])
        && !is_shown(options, &options.volume)?
    {
        return connect_to_snapshot(options, (snapshot, volume, path), store);
    }
    if let [snaps, snapshot, path @ ..] = &options.subdir[..]
        && snaps == b".snaps"
        && let Volume::Present(volume) = wait_for_pool(
            &*watch(options, &options.volume, Store::default())?,
            options.mount_timeout,
        )?
        && volume
            .snapshots
            .iter()
            .any(|it| it.name.as_bytes() == snapshot)
    {
        return connect_to_snapshot(options, (snapshot, options.volume.as_bytes(), path), store);
    }
    let name = &options.volume;
    let view = watch(options, &options.volume, store)?;
    match wait_for_pool(&view, options.mount_timeout)? {
        Volume::Absent => {
            return Err(format!(
                "Volume {name} does not exist in the pool of {}; list the volumes with 'mortar \
                 volume list'",
                options.hosts[0]
            ));
        }
        Volume::Present(volume) if volume.status != VolumeStatus::VolumeStarted => {
            return Err(format!(
                "the volume '{name}' is not started; start it with 'mortar volume start {name}'"
            ));
        }
        Volume::Present(_) => {}
    }
    let own = SessionOpen {
        host: rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        pid: std::process::id(),
        mount_point: options.mount_point.to_string_lossy().into_owned(),
        mount: mortar_common::ids::random_id(),
    };
    let settings = settings(options, &view);
    let info = mount_info(options, own.clone(), Lineage::default(), store);
    let router = Router::open(view, info)
        .map_err(|problem| format!("no brick of the volume '{name}' is available: {problem}"))?;
    let fs = Fs::new(router.clone(), settings, &options.subdir).inspect_err(|_| router.close())?;
    std::mem::forget(store.insert(&Identity {
        name: Some(own),
        root: fs.root(),
    }));
    Ok(fs)
}

/// Returns whether the pool has a volume `name` that this client may use.
fn is_shown(options: &MountOptions, name: &str) -> Result<bool, String> {
    let view = watch(options, name, Store::default())?;
    match wait_for_pool(&view, options.mount_timeout) {
        Ok(volume) => Ok(matches!(volume, Volume::Present(_))),
        Err(_) if view.is_denied() => Ok(false),
        Err(problem) => Err(problem),
    }
}

/// Checks that a new client with `options` gets the cluster configuration: from the hosts that the
/// options name, or from `followed`, the peer that the running client uses.
pub(super) fn check_pool(options: &MountOptions, followed: Option<Host>) -> Result<(), String> {
    let name = match (options.volume.as_str(), &options.subdir[..]) {
        ("snaps", [_, volume, ..]) => String::from_utf8_lossy(volume).into_owned(),
        (name, _) => name.to_owned(),
    };
    let hosts = followed.into_iter().chain(hosts_of(options)).collect();
    let view = ViewWatch::start(&name, hosts, dialer(options)?).map_err(|it| it.to_string())?;
    let reached = view.wait_first(POOL_CHECK_TIMEOUT).map(drop);
    reached.map_err(|why| format!("the new client cannot reach the pool: {why}"))
}

fn hosts_of(options: &MountOptions) -> impl Iterator<Item = Host> {
    options.hosts.iter().map(|host| Host {
        name: host.clone(),
        port: options.port,
    })
}

/// Connects to `volume`, and returns a file system whose root is `path` in the snapshot `name`.
/// This serves a mount of `HOST:/snaps/SNAPSHOT/VOLUME[/PATH]` or `HOST:/VOLUME/.snaps/SNAPSHOT[/PATH]`.
fn connect_to_snapshot(
    options: &MountOptions,
    (name, volume, path): (&[u8], &[u8], &[Vec<u8>]),
    store: Store,
) -> Result<Arc<Fs>, String> {
    let volume = String::from_utf8_lossy(volume).into_owned();
    let fs = connect(
        &MountOptions {
            volume: volume.clone(),
            subdir: Vec::new(),
            ..options.clone()
        },
        store,
    )?;
    let node = fs.snapshots().pin(name, path).map_err(|error| {
        fs.router().close();
        format!(
            "cannot mount the snapshot {} of volume {volume}: {error}; 'mortar snapshot info' \
             must show it as started",
            name.escape_ascii()
        )
    })?;
    fs.snapshots().set_mounted_root(node);
    std::mem::forget(store.insert(&MountedSnapshot {
        volume,
        node: node.0,
    }));
    Ok(fs)
}

/// Restores the file system that a dead client process has left in `store`, without waiting for any
/// server. `restarts` has the restart counts to report. `unanswered` has the ids of the FUSE
/// requests whose replies the kernel awaits.
pub fn inherit(
    options: &MountOptions,
    store: Store,
    restarts: Lineage,
    unanswered: &[u64],
) -> Result<Succession, String> {
    let identity = std::mem::ManuallyDrop::new(
        store
            .inherit::<Identity>()
            .next()
            .ok_or("the mount's state is missing")?,
    );
    let snapshot = std::mem::ManuallyDrop::new(store.inherit::<MountedSnapshot>().next());
    let view = watch(
        options,
        snapshot.as_ref().map_or(&options.volume, |it| &it.volume),
        store,
    )?;
    let settings = settings(options, &view);
    let info = mount_info(
        options,
        identity.name.clone().unwrap_or_default(),
        restarts,
        store,
    );
    let succession = Fs::inherit(
        Arc::new(Router::new(view, info)),
        settings,
        identity.root.unwrap_or_default(),
        (unanswered, restarts.last_exit),
    );
    snapshot.iter().for_each(|it| {
        succession
            .fs
            .snapshots()
            .set_mounted_root(crate::cache::NodeId(it.node))
    });
    Ok(succession)
}

pub(super) fn dialer(options: &MountOptions) -> Result<Dialer, String> {
    Dialer::for_client(KeyDir::new(&options.key_dir)).map_err(|it| it.to_string())
}

fn watch(options: &MountOptions, volume: &str, store: Store) -> Result<Arc<ViewWatch>, String> {
    ViewWatch::start_kept(volume, hosts_of(options).collect(), dialer(options)?, store)
        .map(Arc::new)
        .map_err(|error| format!("cannot watch the cluster configuration: {error}"))
}

fn mount_info(
    options: &MountOptions,
    name: SessionOpen,
    restarts: Lineage,
    store: Store,
) -> MountInfo {
    MountInfo {
        host: name.host,
        mount_point: name.mount_point,
        io_timeout: options.io_timeout,
        open_table: Arc::new(OpenTable::new(store)),
        latencies: Arc::default(),
        caching: options.caching,
        zone: options.zone.clone(),
        lineage: Lineage {
            id: name.mount,
            pid: name.pid,
            ..restarts
        },
    }
}

fn settings(options: &MountOptions, view: &ViewWatch) -> Settings {
    let inode_limit = match view.current().0 {
        Volume::Present(volume) => volume.inode_limit,
        Volume::Absent => None,
    };
    let names_timeout = match options.fuse_loop {
        FuseLoop::Own => options.entry_timeout.min(options.attribute_timeout),
        // That loop lists every READDIRPLUS entry with its attributes.
        FuseLoop::Fuser => Duration::ZERO,
    };
    Settings {
        attribute_timeout: options.attribute_timeout,
        entry_timeout: options.entry_timeout,
        listing_timeout: names_timeout,
        negative_timeout: options.negative_timeout,
        page_cache: options.page_cache,
        listing: options.listing,
        inode_limit: options.inode_limit.or(inode_limit).unwrap_or(INODE_LIMIT),
        root_squash: options.root_squash,
        write_behind: options.write_behind,
        takeover_after: options.takeover_after,
    }
}

/// Waits up to `timeout` for the first cluster configuration, and returns the volume's state in it.
/// The wait is needed because a client may boot before its servers after a power failure.
fn wait_for_pool(view: &ViewWatch, timeout: Duration) -> Result<Volume, String> {
    // With a timeout of 0, a healthy pool could not be mounted.
    let timeout = timeout.max(Duration::from_secs(1));
    let left = timeout.saturating_sub(FIRST_VIEW_TIMEOUT);
    view.wait_first(timeout - left).or_else(|problem| {
        if !left.is_zero() && !view.is_denied() {
            let seconds = timeout.as_secs();
            let notice = format!("{problem}; retrying for up to {seconds} s (mount-timeout)");
            tracing::info!("{notice}");
            print_notice(&notice);
        }
        view.wait_first(left)
    })
}
