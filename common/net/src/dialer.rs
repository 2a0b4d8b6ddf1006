//! Opens a process's outgoing connections, with TLS once it belongs to a secured pool.

mod enroll;
mod grpc;

use std::io;
use std::sync::Arc;

use mortar_sys::{Mutex, MutexGuard};
use rustls::{ClientConfig, ClientConnection};

use crate::tls::{self, Configs, Protocol};
use crate::verify::ServerCheck;
use crate::{Key, KeyDir, KeyError, Socket, Trust};

pub use grpc::root_cause;

/// The credentials for outgoing connections. Clones share them. The default uses plaintext.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    mode: Arc<Mutex<Mode>>,
    /// Where a client finds new credentials. brickd sets its own.
    dir: Option<KeyDir>,
}

#[derive(Clone, Debug, Default)]
enum Mode {
    #[default]
    Plaintext,
    /// The host must not use plaintext, and does not know the pool's CA yet.
    Enrolling,
    Secured(Arc<Credentials>),
}

#[derive(Debug)]
struct Credentials {
    key: Key,
    /// `None` only for the enrollment call.
    trust: Option<Trust>,
    configs: Configs<ClientConfig>,
}

impl Dialer {
    /// Creates a dialer that presents `key` to the servers that `trust` accepts.
    pub fn secured(key: Key, trust: Trust) -> Result<Self, KeyError> {
        let dialer = Dialer::default();
        dialer.secure(key, trust).map(|()| dialer)
    }

    /// Switches to TLS. Plaintext gRPC connections fail with their next write, and reconnect.
    pub fn secure(&self, key: Key, trust: Trust) -> Result<(), KeyError> {
        self.set_credentials(key, Some(trust))
    }

    /// Switches to plaintext, for a peer that has left its pool.
    pub fn reset(&self) {
        *self.mode() = Mode::Plaintext;
    }

    /// Returns whether new connections are in plaintext.
    pub fn is_plaintext(&self) -> bool {
        matches!(*self.mode(), Mode::Plaintext)
    }

    /// Performs the TLS handshake on a new connection, unless the dialer uses plaintext. It polls
    /// `is_late` at least once per read timeout.
    pub fn start(
        &self,
        socket: Socket,
        protocol: Protocol,
        is_late: &dyn Fn() -> bool,
    ) -> io::Result<Socket> {
        let Some(config) = self.config(protocol)? else {
            return Ok(socket);
        };
        let connection =
            ClientConnection::new(config, tls::server_name()).map_err(io::Error::other)?;
        socket
            .start_tls(connection.into(), is_late)
            .map_err(|it| self.explain(it))
    }

    fn set_credentials(&self, key: Key, trust: Option<Trust>) -> Result<(), KeyError> {
        let configs = tls::client(
            &key,
            trust
                .clone()
                .map_or(ServerCheck::None, ServerCheck::Trusted),
        )?;
        *self.mode() = Mode::Secured(Arc::new(Credentials {
            key,
            trust,
            configs,
        }));
        Ok(())
    }

    fn config(&self, protocol: Protocol) -> io::Result<Option<Arc<ClientConfig>>> {
        match &*self.mode() {
            Mode::Plaintext => Ok(None),
            Mode::Enrolling => Err(io::Error::other("this host has not joined the pool yet")),
            Mode::Secured(credentials) => Ok(Some(credentials.configs.get(protocol))),
        }
    }

    /// Returns a server's `denial` message, with its advice replaced if this host's key directory
    /// shows another cause. See [`KeyDir::explain_denial`].
    pub fn explain_denial(&self, denial: &str) -> String {
        self.dir
            .as_ref()
            .map_or_else(|| denial.to_owned(), |it| it.explain_denial(denial))
    }

    /// Adds the likely cause and the cure to the error of a handshake.
    fn explain(&self, error: io::Error) -> io::Error {
        let cure = match &self.dir {
            _ if error.kind() == io::ErrorKind::TimedOut => return error,
            Some(dir) => format!(
                "; if it is in none of the secured pools of {}, join its pool with a new token, or use another key-dir",
                dir.path().display()
            ),
            None => String::new(),
        };
        io::Error::new(
            error.kind(),
            format!("the TLS handshake failed ({error}){cure}"),
        )
    }

    fn mode(&self) -> MutexGuard<'_, Mode> {
        self.mode.lock()
    }
}
