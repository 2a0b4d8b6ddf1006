//! Serves the admin service on a Unix socket.

use std::future::Future;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;

/// The listen backlog of the admin socket.
const BACKLOG: i32 = 64;
/// Grace period for in-flight commands after shutdown is requested.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The reason why the admin socket cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Another brickd is listening on the socket.
    #[error(
        "admin socket {0} is in use by another brickd: stop that one, or use a different --socket"
    )]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{0} exists and is not a socket: move it away, or use a different --socket")]
    NotSocket(PathBuf),
    /// A system call failed.
    #[error("cannot serve the admin socket {path}: {source}")]
    System {
        /// The path of the socket.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Serves `services` on a Unix socket (mode 0600) at `path` until `shutdown` resolves. In-flight
/// requests then get 2 s to finish, and the socket file is removed. A stale socket file at `path`
/// is replaced.
///
/// # Errors
/// Fails if the socket cannot be created, or another brickd is listening on it.
pub async fn serve_socket(
    path: &Path,
    services: Routes,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let failed = |source| ServeError::System {
        path: path.to_owned(),
        source,
    };
    remove_stale(path)?;
    let listener = UnixListener::from_std(listen(path).map_err(failed)?).map_err(failed)?;
    tracing::info!(socket = %path.display(), "admin socket open");
    let (stop_sender, mut stop_receiver) = tokio::sync::watch::channel(());
    let serving = Server::builder()
        .add_routes(services)
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), async move {
            shutdown.await;
            drop(stop_sender);
        });
    let drain_timeout = async {
        // Ends when the sender is dropped, which signals shutdown.
        while stop_receiver.changed().await.is_ok() {}
        tokio::time::sleep(DRAIN_MAX).await;
    };
    let ended = tokio::select! {
        ended = serving => ended.map_err(|error| failed(io::Error::other(error))),
        () = drain_timeout => Ok(()),
    };
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
        Ok(()) | Err(_) => ended,
    }
}

/// Removes a stale socket file left at `path` by a killed brickd. Fails if a process is still
/// listening on it, or if `path` is not a socket.
fn remove_stale(path: &Path) -> Result<(), ServeError> {
    let failed = |source| ServeError::System {
        path: path.to_owned(),
        source,
    };
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
        Ok(found) if !found.file_type().is_socket() => {
            return Err(ServeError::NotSocket(path.to_owned()));
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(failed)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed(error)),
        Ok(_) => Err(ServeError::InUse(path.to_owned())),
    }
}

/// Creates a Unix listener at `path` that only root can connect to. The mode is set to 0600 between
/// `bind` and `listen`, when no connection is possible yet (brickd's umask is 0).
fn listen(path: &Path) -> io::Result<std::os::unix::net::UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}
