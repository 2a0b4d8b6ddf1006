//! Connections to a brickd, through its admin socket or its TCP port.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use mortar_admin_common::{MESSAGE_BYTES_MAX, PORT};
use mortar_net::{Dialer, KeyDir, root_cause};
use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::control::{Empty, VolumeQuotaRequest};
use mortar_proto::registry::{Quota, View};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

/// Timeout for connecting to a brickd.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The error message of a failed command: one sentence, though gluster's wording may put the cause
/// on a second line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

impl From<mortar_admin_common::Refusal> for Failure {
    fn from(refusal: mortar_admin_common::Refusal) -> Self {
        Failure(refusal.0)
    }
}

/// The address of a brickd.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BrickdAddress {
    /// Path of the local admin socket.
    Socket(PathBuf),
    /// TCP address, as `HOST[:PORT]`.
    Host(String),
}

impl BrickdAddress {
    /// Opens a gRPC channel to the brickd, with a timeout of `limit`.
    ///
    /// # Errors
    /// Returns the cause as a message.
    pub async fn connect(&self, key_dir: &Path, limit: Duration) -> Result<Channel, String> {
        let connected = match self {
            BrickdAddress::Host(host) => {
                tokio::time::timeout(limit, connect_tcp(host, key_dir)).await
            }
            BrickdAddress::Socket(path) => tokio::time::timeout(limit, connect_unix(path)).await,
        };
        connected.unwrap_or_else(|_| Err("connection timed out".to_owned()))
    }
}

impl fmt::Display for BrickdAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BrickdAddress::Host(host) => f.write_str(&host_and_port(host)),
            BrickdAddress::Socket(path) => path.display().fmt(f),
        }
    }
}

/// Builds the "Connection failed" error for an unreachable brickd, with its address and the cause
/// `why`.
pub fn unreachable(address: &BrickdAddress, why: &str) -> Failure {
    if matches!(address, BrickdAddress::Socket(_)) && why.contains("Permission denied") {
        return Failure(format!(
            "Connection failed. Only root may use {address}: run the command with sudo"
        ));
    }
    Failure(format!(
        "Connection failed. Please check if brickd is operational. ({address}: {why})"
    ))
}

/// How to reach a brickd. Each request opens its own connection.
pub struct Admin {
    /// Where it listens.
    pub address: BrickdAddress,
    /// This host's keys, for a secured pool.
    pub key_dir: PathBuf,
    /// The timeout of each request.
    pub timeout: Duration,
}

impl Admin {
    /// Sends the quota command `request` to brickd, and returns the affected quota, if any.
    pub async fn quota(&self, request: VolumeQuotaRequest) -> Result<Option<Quota>, Failure> {
        let reply = self
            .call(self.client().await?.volume_quota(request))
            .await?;
        reply
            .done
            .filter(|it| it.failed)
            .map_or(Ok(reply.quota), |it| Err(Failure(it.message)))
    }

    /// Returns the registry's state as the brickd knows it.
    pub async fn view(&self) -> Result<View, Failure> {
        self.call(self.client().await?.get_view(Empty {})).await
    }

    /// Connects to brickd and returns a client for its admin service.
    pub async fn client(&self) -> Result<AdminClient<Channel>, Failure> {
        Ok(AdminClient::new(self.channel().await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Connects to brickd and returns a client for its security service.
    pub async fn security(&self) -> Result<SecurityClient<Channel>, Failure> {
        Ok(SecurityClient::new(self.channel().await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    async fn channel(&self) -> Result<Channel, Failure> {
        let connected = self
            .address
            .connect(&self.key_dir, CONNECT_TIMEOUT.min(self.timeout))
            .await;
        connected.map_err(|why| self.unreachable(&why))
    }

    /// Awaits the reply to a gRPC call for at most the timeout, and converts errors to user-facing
    /// messages.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, Failure> {
        match tokio::time::timeout(self.timeout, call).await {
            Err(_) => Err(Failure(format!(
                "Error : Request timed out after {} s; the command may still be carried out",
                self.timeout.as_secs()
            ))),
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(match status.code() {
                tonic::Code::Unavailable => self.unreachable("the connection was lost"),
                tonic::Code::Unimplemented => Failure(
                    "brickd does not support this command: it runs a different Mortar version \
                     than this CLI"
                        .to_owned(),
                ),
                tonic::Code::PermissionDenied => {
                    Failure(KeyDir::new(&self.key_dir).explain_denial(status.message()))
                }
                _ => Failure(format!("brickd failed: {}", status.message())),
            }),
        }
    }

    fn unreachable(&self, why: &str) -> Failure {
        unreachable(&self.address, why)
    }
}

/// Opens a gRPC channel to the Unix socket `path`.
pub async fn connect_unix(path: &Path) -> Result<Channel, String> {
    let path = path.to_owned();
    let connector = service_fn(move |_| {
        let path = path.clone();
        async move {
            tokio::net::UnixStream::connect(path)
                .await
                .map(TokioIo::new)
        }
    });
    let endpoint = Endpoint::from_static("http://brickd");
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(|error| root_cause(&error))
}

/// Returns the gRPC endpoint of `HOST[:PORT]`.
pub fn endpoint_of(host: &str) -> Result<Endpoint, String> {
    Endpoint::from_shared(format!("http://{}", host_and_port(host)))
        .map_err(|_| "invalid address, expected HOST[:PORT]".to_owned())
}

async fn connect_tcp(host: &str, key_dir: &Path) -> Result<Channel, String> {
    let endpoint = endpoint_of(host)?;
    let dialer = Dialer::for_client(KeyDir::new(key_dir)).map_err(|it| it.to_string())?;
    dialer.refresh(&endpoint).await?;
    let channel = dialer.channel(&endpoint).await?;
    dialer.follow_authority(channel.clone()).await;
    Ok(channel)
}

/// Converts `HOST[:PORT]` to a connectable address, adding the default port if none is given and
/// brackets around a bare IPv6 address.
pub fn host_and_port(host: &str) -> String {
    let port_of = |text: &str| text.parse::<u16>().is_ok();
    match host.rsplit_once(':') {
        Some((name, port)) if port_of(port) && (!name.contains(':') || name.ends_with(']')) => {
            host.to_owned()
        }
        Some(_) if !host.starts_with('[') => format!("[{host}]:{PORT}"),
        _ => format!("{host}:{PORT}"),
    }
}
