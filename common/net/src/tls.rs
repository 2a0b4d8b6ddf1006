//! The TLS configurations of callers and servers.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};

use crate::verify::{AnyKey, ServerCheck};
use crate::{Key, KeyError};

/// The first byte of a TLS connection.
pub const HANDSHAKE_RECORD: u8 = 0x16;

/// Prefers the cipher that is fastest on servers.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[allow(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but builds in seconds"
    )]
    let mut provider = ring::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|it| *it != ring::cipher_suite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// The protocols on brickd's port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// Frames of the data plane.
    Data,
    /// The control plane.
    Grpc,
    /// The status page and the metrics.
    Http,
}

impl Protocol {
    const ALL: [Protocol; 3] = [Protocol::Data, Protocol::Grpc, Protocol::Http];

    /// Returns the protocol's ALPN identifier. gRPC does not use `h2`, because browsers offer that
    /// and must not be asked for a certificate.
    fn alpn(self) -> &'static [u8] {
        match self {
            Protocol::Data => b"mortar",
            Protocol::Grpc => b"mortar-grpc",
            Protocol::Http => b"http/1.1",
        }
    }

    /// Returns the protocol that the `ClientHello` in `received` asks for, or `None` if it is incomplete.
    pub fn of_client_hello(mut received: &[u8]) -> io::Result<Option<Self>> {
        let mut acceptor = Acceptor::default();
        while acceptor.read_tls(&mut received)? > 0 {
            if let Some(accepted) = acceptor.accept().map_err(|it| io::Error::other(it.0))? {
                let first = accepted.client_hello().alpn().and_then(|mut it| it.next());
                let known = Protocol::ALL
                    .into_iter()
                    .find(|it| Some(it.alpn()) == first);
                return Ok(Some(known.unwrap_or(Protocol::Http)));
            }
        }
        Ok(None)
    }
}

/// One configuration for each protocol.
#[derive(Debug)]
pub struct Configs<T>([Arc<T>; 3]);

/// The configurations of a server.
pub type ServerConfigs = Configs<ServerConfig>;

impl<T> Configs<T> {
    /// Returns the TLS configuration for `protocol`.
    pub fn get(&self, protocol: Protocol) -> Arc<T> {
        Arc::clone(&self.0[protocol as usize])
    }
}

/// Configures a server that presents `chain`.
pub fn server(key: &Key, chain: Vec<CertificateDer<'static>>) -> Result<ServerConfigs, KeyError> {
    let builder = ServerConfig::builder_with_details(Arc::clone(&PROVIDER), Arc::new(NoClock));
    let (builder, identity) = (
        builder.with_protocol_versions(&[&TLS13])?,
        key.present(chain)?,
    );
    Ok(Configs(Protocol::ALL.map(|protocol| {
        let builder = match protocol {
            Protocol::Data | Protocol::Grpc => {
                builder.clone().with_client_cert_verifier(Arc::new(AnyKey))
            }
            Protocol::Http => builder.clone().with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(identity.clone());
        config.alpn_protocols = vec![protocol.alpn().to_vec()];
        // A ticket would be unexpected input on an idle connection.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Arc::new(config)
    })))
}

pub(crate) fn client(key: &Key, check: ServerCheck) -> Result<Configs<ClientConfig>, KeyError> {
    let mut config = ClientConfig::builder_with_details(Arc::clone(&PROVIDER), Arc::new(NoClock))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(check))
        .with_client_cert_resolver(key.present(key.self_signed()?)?);
    config.resumption = Resumption::disabled();
    Ok(Configs(Protocol::ALL.map(|protocol| {
        config.alpn_protocols = vec![protocol.alpn().to_vec()];
        Arc::new(config.clone())
    })))
}

/// Returns a placeholder server name for TLS clients, because rustls needs one. It is an IP
/// address, which rustls does not send as SNI, and the verifier ignores it.
pub(crate) fn server_name() -> ServerName<'static> {
    std::net::Ipv4Addr::UNSPECIFIED.into()
}

/// Nothing in a handshake depends on the time.
#[derive(Debug)]
struct NoClock;

impl TimeProvider for NoClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Default::default()))
    }
}
