//! The brickd process: configuration, startup and graceful shutdown.

mod access_control;
mod connection_limits;
mod control_connection;
mod descriptors;
mod heartbeats;
mod listen;
mod lock;
mod opening;
mod parking;
mod relay;
mod start_gate;
mod stop_signals;

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_admin::adapters::{AdminPeers, AdminRegistry};
use brickd_admin::security::SecurityService;
use brickd_admin::{commands, web};
use brickd_registry::{LocalBricks, Registry, RegistryConfig, ServiceLockApi, Timing, upgrade};
use brickd_replica::core::Timing as ReplicaTiming;
use brickd_replica::link;
use clap::builder::TypedValueParser;
use mortar_common::{CpuLatency, Incarnation, cpu_latency};
use mortar_proto::control::security_server::SecurityServer;
use sd_notify::NotifyState;
use tokio_stream::StreamExt;
use tonic::service::Routes;
use tracing::info;

use self::connection_limits::ConnectionLimits;
use self::control_connection::ControlConnection;
use self::stop_signals::StopSignals;
use crate::host::BrickHost;

/// Worker threads of the control plane (registry views, administration). Raft has its own.
const CONTROL_THREADS: usize = 2;
/// First Linux version in which syncfs(2) reports writeback errors.
const SYNCFS_REPORTS_ERRORS_SINCE: (u32, u32) = (5, 8);
/// Default TCP port of a peer.
pub const DEFAULT_PORT: u16 = commands::PORT;

/// Command-line options of brickd.
#[derive(Clone, Debug, clap::Parser)]
#[command(
    name = "brickd",
    version,
    about = "Mortar storage server (run one per host)"
)]
pub struct Config {
    /// Directory that stores the registry and this peer's identity
    #[arg(long, env = "MORTAR_DATA_DIR", default_value = "/var/lib/mortar", value_parser = clap::builder::PathBufValueParser::new().try_map(check_data_dir))]
    pub data_dir: PathBuf,
    /// Address and port to listen on
    #[arg(
        long,
        env = "MORTAR_LISTEN",
        default_value = "0.0.0.0:24017",
        value_name = "IP[:PORT]",
        value_parser = listen_address
    )]
    pub listen: SocketAddr,
    /// Host name or address that other peers use to reach this peer [default: the name given to
    /// 'peer probe']
    #[arg(long, env = "MORTAR_ADVERTISE", value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Path of the root-only admin socket [default: admin.sock in the data directory]
    #[arg(long, env = "MORTAR_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Maximum number of mounts that this host serves; hosts of the pool are always admitted
    #[arg(
        long,
        env = "MORTAR_MAX_CLIENTS",
        default_value = "4096",
        value_name = "N"
    )]
    pub max_clients: NonZeroU32,
    /// Above this many sessions of mounts with its bricks, the rarely used ones share connections
    #[arg(
        long,
        env = "MORTAR_CROWD_SESSIONS",
        default_value = "1024",
        value_name = "N"
    )]
    pub crowd_sessions: usize,
    /// For tests: replaces [`ReplicaTiming::session_timeout_ms`]
    #[arg(long, hide = true)]
    pub session_timeout_ms: Option<u64>,
    /// For tests: replaces [`ReplicaTiming::reclaim_ms`]
    #[arg(long, hide = true)]
    pub reclaim_ms: Option<u64>,
    /// Maximum number of mounts whose latencies /metrics reports, the busiest first
    #[arg(
        long,
        env = "MORTAR_METRICS_CLIENTS",
        default_value = "100",
        value_name = "N"
    )]
    pub metrics_clients: usize,
    /// low: keep this host's CPUs out of deep idle states while serving requests; any: allow all
    /// idle states
    #[arg(
        long,
        env = "MORTAR_CPU_LATENCY",
        default_value = "low",
        value_name = "low|any"
    )]
    pub cpu_latency: CpuLatency,
    /// Log level (error, warn, info, debug, trace) or a filter expression
    #[arg(
        long,
        env = "MORTAR_LOG_LEVEL",
        default_value = "info",
        value_name = "LEVEL"
    )]
    pub log_level: String,
    /// Log to this file instead of standard error
    #[arg(long, env = "MORTAR_LOG_FILE", value_name = "PATH")]
    pub log_file: Option<PathBuf>,
}

impl Config {
    fn timing(&self) -> ReplicaTiming {
        let default = ReplicaTiming::default();
        ReplicaTiming {
            session_timeout_ms: self
                .session_timeout_ms
                .unwrap_or(default.session_timeout_ms),
            reclaim_ms: self.reclaim_ms.unwrap_or(default.reclaim_ms),
            ..default
        }
    }

    /// Returns the path of the admin socket that the CLI connects to.
    pub fn socket_path(&self) -> PathBuf {
        self.socket
            .clone()
            .unwrap_or_else(|| self.data_dir.join(commands::SOCKET_NAME))
    }

    fn advertised(&self) -> Result<(String, u16), DaemonError> {
        let Some(text) = self.advertise.as_deref().map(str::trim) else {
            return Ok((default_host(self.listen), self.listen.port()));
        };
        match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') => {
                let port = port.parse().map_err(|_| {
                    DaemonError::Config(format!("--advertise {text}: '{port}' is not a valid port"))
                })?;
                Ok((host.to_owned(), port))
            }
            _ => Ok((text.to_owned(), self.listen.port())),
        }
    }
}

fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text.trim();
    let without_port = text.trim_matches(['[', ']']).parse::<IpAddr>();
    text.parse()
        .or(without_port.map(|address| SocketAddr::new(address, DEFAULT_PORT)))
        .map_err(|_| "expected an IP address and optionally a port, such as 0.0.0.0 or [::]:24017")
}

/// Reasons why brickd fails to start. The messages are shown to the administrator.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The error messages document the variants.
pub enum DaemonError {
    #[error("{0}")]
    Config(String),
    #[error("cannot use data directory {path}: {source}")]
    DataDir {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("another brickd (pid {pid}) is already using data directory {path}")]
    AlreadyRunning { path: PathBuf, pid: String },
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("cannot start the registry: {0}")]
    Registry(String),
    #[error("cannot serve the admin socket: {0}")]
    Admin(String),
    #[error("{0}")]
    System(#[from] std::io::Error),
}

/// Runs the server until it receives SIGTERM or SIGINT, then shuts it down gracefully. Also starts
/// logging, clears the process's umask and raises its limit on open files. The server does not start
/// while a peer or a client of its pool is too old for it.
///
/// # Errors
/// Fails only during startup.
pub fn run(config: &Config) -> Result<(), DaemonError> {
    rustix::process::umask(rustix::fs::Mode::empty());
    let reserved = descriptors::reserve();
    mortar_common::logging::start(&config.log_level, config.log_file.as_deref())
        .map_err(DaemonError::Config)?;
    if let Err(error) = reserved {
        info!(
            %error,
            "cannot reserve descriptors for brickd's files and connections at startup: check the \
             limit on open files (RLIMIT_NOFILE)"
        );
    }
    // Otherwise a client that extends a file beyond RLIMIT_FSIZE ends the process, without a log line.
    signal_hook::flag::register(signal_hook::consts::SIGXFSZ, Arc::default())?;
    cpu_latency::set_policy(config.cpu_latency);
    let lock = lock::acquire(&config.data_dir)?;
    let mut signals = StopSignals::default();
    if start_gate::wait(config, &mut signals)?.is_break() {
        return Ok(());
    }
    let server = Server::start_locked(config, lock)?;
    server.serve_admin_socket(config.socket_path());
    warn_if_old_kernel();
    notify_systemd(NotifyState::Ready);
    signals.wait()?;
    notify_systemd(NotifyState::Stopping);
    server.stop();
    Ok(())
}

/// A running server, without what belongs to the process: logging, signals and limits.
pub struct Server {
    control: tokio::runtime::Runtime,
    registry: Registry,
    host: Arc<BrickHost>,
    local_services: Routes,
    is_stopping: Arc<AtomicBool>,
    stop: tokio::sync::watch::Sender<bool>,
    _lock: lock::DataDirLock,
}

impl Server {
    /// Opens the registry and the bricks, and serves the TCP port.
    pub fn start(config: &Config) -> Result<Server, DaemonError> {
        Self::start_locked(config, lock::acquire(&config.data_dir)?)
    }

    fn start_locked(config: &Config, lock: lock::DataDirLock) -> Result<Server, DaemonError> {
        let listener = listen::bind(config.listen).map_err(|source| DaemonError::Listen {
            address: config.listen,
            source,
        })?;
        let (advertise_host, port) = config.advertised()?;
        let control = mortar_sys::runtime("control", CONTROL_THREADS)?;
        let registry = control
            .block_on(Registry::start(RegistryConfig {
                data_dir: config.data_dir.clone(),
                advertise_host: advertise_host.clone(),
                port,
                timing: Timing::default(),
            }))
            .map_err(|error| DaemonError::Registry(error.to_string()))?;
        let security = SecurityService::start(registry.clone(), control.handle());
        let host = BrickHost::start(
            registry.clone(),
            control.handle().clone(),
            Incarnation::random(),
            config.timing(),
        );
        let is_stopping = Arc::new(AtomicBool::new(false));
        let limits = Arc::new(ConnectionLimits::new(
            config.max_clients,
            config.crowd_sessions,
        ));
        let grpc = listen::start(
            listener,
            Arc::clone(&limits),
            Arc::clone(&host),
            Arc::clone(&is_stopping),
        )?;
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let connections = (grpc, limits);
        let local_services = serve_control(
            &control,
            config,
            &registry,
            &host,
            security,
            connections,
            stopped,
        );
        log_startup(config, &registry, &advertise_host, port);
        Ok(Server {
            control,
            registry,
            host,
            local_services,
            is_stopping,
            stop,
            _lock: lock,
        })
    }

    fn serve_admin_socket(&self, socket: PathBuf) {
        let (services, mut stopped) = (self.local_services.clone(), self.stop.subscribe());
        mortar_sys::task::spawn_on(self.control.handle(), async move {
            let until = async move {
                let _ = stopped.wait_for(|stop| *stop).await;
            };
            if let Err(error) = commands::serve_socket(&socket, services, until).await {
                tracing::error!(%error, "the admin socket failed: local 'mortar' commands cannot reach this brickd");
            }
        });
    }

    /// Shuts brickd down: hands the primary roles of its bricks to other hosts, and closes the
    /// bricks.
    pub fn stop(self) {
        info!("stopping");
        self.host.drain();
        self.is_stopping.store(true, Ordering::Relaxed);
        let _ = self.stop.send(true);
        let halted = self.host.halt();
        self.control.block_on(self.registry.shutdown());
        self.host.finish_shutdown(halted);
        self.control.shutdown_timeout(Duration::from_secs(1));
        info!("stopped");
    }
}

/// Serves gRPC and HTTP on `connections`. Returns the services of the admin socket.
fn serve_control(
    control: &tokio::runtime::Runtime,
    config: &Config,
    registry: &Registry,
    host: &Arc<BrickHost>,
    security: SecurityService,
    (connections, limits): (
        tokio::sync::mpsc::Receiver<ControlConnection>,
        Arc<ConnectionLimits>,
    ),
    mut stopped: tokio::sync::watch::Receiver<bool>,
) -> Routes {
    let local: Arc<dyn LocalBricks> = Arc::clone(host) as Arc<dyn LocalBricks>;
    let (raft, pool) = brickd_registry::services(registry, Arc::clone(&local));
    let metrics = web::metrics_router(registry.clone(), Arc::clone(&local), config.metrics_clients);
    mortar_sys::task::spawn_on(
        control.handle(),
        upgrade::allow_directory_moves(registry.clone(), Arc::clone(&local)),
    );
    let service = commands::AdminService::new(
        Arc::new(AdminRegistry(registry.clone(), security.clone())),
        Arc::new(AdminPeers(registry.clone())),
        local,
    );
    mortar_sys::task::spawn_on(
        control.handle(),
        service.clone().run_jobs(registry.subscribe()),
    );
    mortar_sys::task::spawn_on(
        control.handle(),
        brickd_registry::samples::run(host.clone()),
    );
    let admin = service.server();
    mortar_sys::task::spawn_on(control.handle(), service.clone().finish_replacements());
    let service_locks = ServiceLockApi::server(registry);
    let security = SecurityServer::new(security);
    let local_services = Routes::new(admin.clone())
        .add_service(security.clone())
        .add_service(service_locks.clone());
    let incoming =
        tokio_stream::wrappers::ReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
    let guard_page = axum::middleware::from_fn_with_state(
        Arc::clone(host),
        access_control::authorize_status_page,
    );
    let pages = web::page_router(service.clone())
        .layer(guard_page)
        .merge(metrics)
        .route_layer(axum::middleware::from_fn_with_state(
            Arc::clone(host),
            access_control::require_web_token,
        ));
    let clients = heartbeats::HeartbeatService::server(Arc::clone(host), limits);
    let geo = commands::geo::GeoService::server(service.clone());
    let guarded = Arc::clone(host);
    mortar_sys::task::spawn_on(control.handle(), async move {
        let services = Routes::new(raft)
            .add_service(pool)
            .add_service(admin)
            .add_service(security);
        let services = services
            .add_service(service_locks)
            .add_service(clients)
            .add_service(geo)
            .into_axum_router();
        let guard = axum::middleware::from_fn_with_state(guarded, access_control::authorize_grpc);
        let services = services.layer(guard);
        let services = services.layer(axum::middleware::from_fn(web::only_http2));
        let served = tonic::transport::Server::builder()
            .accept_http1(true)
            .add_routes(Routes::from(services.merge(pages)))
            .serve_with_incoming_shutdown(incoming, async move {
                let _ = stopped.wait_for(|stop| *stop).await;
            })
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "the control plane server failed: this host no longer serves gRPC or HTTP \
                 requests on its TCP port");
        }
    });
    local_services
}

/// Logs the startup line: version, peer UUID, addresses, data directory, socket and local bricks.
fn log_startup(config: &Config, registry: &Registry, host: &str, port: u16) {
    let view = registry.view();
    let me = registry.local();
    let bricks: Vec<String> = view
        .volumes
        .values()
        .flat_map(|volume| {
            volume
                .bricks
                .iter()
                .filter(|brick| brick.peer == me.id)
                .map(|brick| format!("{} (volume {})", brick.path, volume.name))
        })
        .collect();
    let serves = if bricks.is_empty() {
        "none".to_owned()
    } else {
        bricks.join(", ")
    };
    info!(
        "brickd {} started as peer {} ({host}:{port}): listening on {}, data directory {}, admin \
         socket {}; bricks: {serves}",
        env!("CARGO_PKG_VERSION"),
        me.uuid,
        config.listen,
        config.data_dir.display(),
        config.socket_path().display(),
    );
}

/// Logs a warning if the kernel is older than Linux 5.8, whose syncfs(2) is the first to report
/// writeback errors.
fn warn_if_old_kernel() {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    if kernel_version(&release).is_some_and(|version| version < SYNCFS_REPORTS_ERRORS_SINCE) {
        tracing::warn!(
            "Linux {release} does not report disk writeback errors to brickd through syncfs(2), \
             so failed writes can go unnoticed; install Linux 5.8 or later"
        );
    }
}

/// Parses the major and minor version from a kernel release string such as `5.10.0-35-amd64`.
fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(['.', '-']).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Sends `state` to systemd with sd_notify, so that dependent units start once brickd is ready.
/// Does nothing if systemd did not start the process.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("cannot notify systemd: {error}");
    }
}

fn default_host(listen: SocketAddr) -> String {
    if !listen.ip().is_unspecified() {
        return listen.ip().to_string();
    }
    let name = rustix::system::uname();
    name.nodename().to_string_lossy().into_owned()
}

/// Time allowed for a new connection's Hello. Equals the connect timeout of peer links.
pub(crate) const HELLO_TIMEOUT: Duration = link::CONNECT_TIMEOUT;

/// Returns the data directory `path`, but fails if it ends in a carriage return and does not exist.
/// Such a path comes from a file with Windows line endings, and a new directory would make this
/// host a new peer.
fn check_data_dir(path: PathBuf) -> Result<PathBuf, &'static str> {
    match path.as_os_str().as_encoded_bytes().ends_with(b"\r") && !path.exists() {
        true => {
            Err("it ends in a carriage return: save the file that sets it with Unix line endings")
        }
        false => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_version_is_parsed_from_the_release_string() {
        assert_eq!(kernel_version("5.10.0-35-amd64"), Some((5, 10)));
        assert_eq!(kernel_version("6.18-rc1"), Some((6, 18)));
        assert_eq!(kernel_version("none"), None);
        assert!(kernel_version("4.19.0") < Some(SYNCFS_REPORTS_ERRORS_SINCE));
    }
}
