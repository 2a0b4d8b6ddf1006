//! Secures a cluster's pool, and connects to it with a host's key.

use std::time::{Duration, Instant};

use mortar_net::tls::Protocol;
use mortar_net::{Dialer, KeyDir, Socket};

use super::{Cluster, Host};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// Secures the pool, and lets every host without a brickd write to all volumes.
    #[track_caller]
    pub fn secure(&self) {
        self.any_peer().mortar("pool secure").ok();
        for host in self.hosts().iter().filter(|it| it.brickd_pid().is_none()) {
            self.add_client(&host.name, "all=read-write");
        }
    }

    /// Registers `host` under its name, with a new token.
    #[track_caller]
    pub fn add_client(&self, host: &str, rights: &str) {
        let token = self.host(host).token();
        self.any_peer()
            .mortar(&format!("client add {host} {token} {rights}"))
            .ok();
    }
}

impl Host {
    /// Returns the key directory of all programs on this host.
    pub fn key_dir(&self) -> KeyDir {
        KeyDir::new(&self.data_dir().join(KeyDir::NAME))
    }

    /// Returns the output of `mortar token`.
    #[track_caller]
    pub fn token(&self) -> String {
        self.mortar("token").ok().trim().to_owned()
    }

    /// Returns the credentials that a mount on this host would start with.
    pub fn dialer(&self) -> Dialer {
        Dialer::for_client(self.key_dir()).expect("read the key directory")
    }

    /// Opens a connection from this host to its own brickd, with the credentials of `dialer`.
    #[track_caller]
    pub fn connect_as(&self, dialer: &Dialer, protocol: Protocol) -> Socket {
        let (began, stream) = (
            Instant::now(),
            self.connect(SOCKET_TIMEOUT).expect("connect to brickd"),
        );
        stream
            .set_nodelay(true)
            .and(stream.set_read_timeout(Some(SOCKET_TIMEOUT)))
            .expect("configure the socket");
        dialer
            .start(stream.into(), protocol, &|| {
                began.elapsed() >= SOCKET_TIMEOUT
            })
            .expect("start TLS")
    }
}
