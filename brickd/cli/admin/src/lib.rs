//! Connections to a brickd, through its admin socket or its TCP port.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use mortar_net::{Dialer, KeyDir, root_cause};
use mortar_proto::control::Empty;
use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::registry::View;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::Failure;
use super::gluster::xml::Element;
use super::grammar::{Global, host_and_port};
use super::prompt::Prompter;
use brickd::admin::MESSAGE_BYTES_MAX;

/// Timeout for connecting to a brickd.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of a brickd.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BrickdAddress {
    /// Path of the local admin socket.
    Socket(PathBuf),
    /// TCP address, as `HOST[:PORT]`.
    Host(String),
}

impl BrickdAddress {
    /// Returns the brickd address selected by the global flags: `--host` if given, otherwise the
    /// admin socket.
    pub fn from_flags(global: &Global) -> Self {
        match &global.host {
            Some(host) => BrickdAddress::Host(host.clone()),
            None => BrickdAddress::Socket(global.socket.clone()),
        }
    }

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
    Failure(format!(
        "Connection failed. Please check if brickd is operational. ({address}: {why})"
    ))
}

/// The connection settings of one CLI invocation: brickd address and request timeout.
pub struct Session<'a> {
    global: &'a Global,
    timeout: Duration,
}

impl<'a> Session<'a> {
    /// Creates a CLI session from the global flags, without connecting.
    pub fn new(global: &'a Global) -> Self {
        Session {
            global,
            timeout: Duration::from_secs(global.timeout),
        }
    }

    /// Returns the handler for confirmation prompts, as selected by `--mode`.
    pub fn prompter(&self) -> Prompter {
        Prompter::new(self.global.mode)
    }

    /// Returns the registry's state as the brickd knows it.
    pub async fn view(&self) -> Result<View, Failure> {
        self.call(self.client().await?.get_view(Empty {})).await
    }

    /// With `--xml`, fetches the registry's state for the ids of the peers, and returns what `build`
    /// makes of it.
    pub async fn xml(
        &self,
        build: impl FnOnce(&View) -> Element,
    ) -> Result<Option<Element>, Failure> {
        Ok(match self.global.xml {
            true => Some(build(&self.view().await?)),
            false => None,
        })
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
        let address = BrickdAddress::from_flags(self.global);
        let connected = address
            .connect(&self.global.key_dir, CONNECT_TIMEOUT.min(self.timeout))
            .await;
        connected.map_err(|why| self.unreachable(&why))
    }

    /// Awaits the reply to a gRPC call for at most `--timeout`, and converts errors to user-facing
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
                tonic::Code::PermissionDenied => Failure(status.message().to_owned()),
                _ => Failure(format!("brickd failed: {}", status.message())),
            }),
        }
    }

    fn unreachable(&self, why: &str) -> Failure {
        unreachable(&BrickdAddress::from_flags(self.global), why)
    }
}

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

async fn connect_tcp(host: &str, key_dir: &Path) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{}", host_and_port(host)))
        .map_err(|_| "invalid address, expected HOST[:PORT]".to_owned())?;
    let dialer = Dialer::for_client(KeyDir::new(key_dir)).map_err(|it| it.to_string())?;
    dialer.refresh(&endpoint).await?;
    dialer.channel(&endpoint).await
}
