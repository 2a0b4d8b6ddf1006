//! `mortar csi`: a Container Storage Interface driver. A claim is a directory with a quota.
//!
//! The driver is stateless: claims are in the registry, and mounts in the kernel's mount table.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod controller;
mod keepers;
mod mounter;
mod mounts;
mod node;
mod requests;

use std::convert::Infallible;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, ValueEnum};
use mortar_admin_client::Failure;
use mortar_proto::csi::controller_server::ControllerServer;
use mortar_proto::csi::identity_server::{Identity, IdentityServer};
use mortar_proto::csi::mounter_server::MounterServer;
use mortar_proto::csi::node_server::NodeServer;
use mortar_proto::csi::{
    Capabilities, Capability, Code, Empty, Expansion, PluginFeature, PluginInfo,
};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use keepers::Keepers;

const DRIVER_NAME: &str = "csi.mortar";

type RpcResult<T> = Result<Response<T>, Status>;

/// The arguments of `mortar csi`.
#[derive(Clone, Debug, Args)]
pub struct CsiArgs {
    /// The part of the driver to run
    role: Role,
    /// Directory of the sockets, keys and logs; the same for the node plugin and its mounter
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/lib/kubelet/plugins/csi.mortar"
    )]
    state_dir: PathBuf,
    /// The name of this node [default: the host name]
    #[arg(long, value_name = "NAME", env = "MORTAR_NODE_ID")]
    node_id: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Creates, expands and deletes claims; listens on DIR/controller.sock
    Controller,
    /// Stages and publishes claims; listens on DIR/node.sock
    Node = 1,
    /// Starts the FUSE clients, so that they outlive the node plugin's container
    Mounter = 2,
}

impl Role {
    fn socket(self, state_dir: &Path) -> PathBuf {
        state_dir.join(match self {
            Role::Controller => "controller.sock",
            Role::Node => "node.sock",
            Role::Mounter => "mounter.sock",
        })
    }
}

/// Runs the CSI driver: serves its gRPC socket until SIGTERM, and then exits the process. Returns
/// only on failure.
pub async fn run(args: CsiArgs) -> Result<Infallible, Failure> {
    let socket = args.role.socket(&args.state_dir);
    let served = serve(args).await;
    served.map_err(|why| Failure(format!("csi: cannot serve {}: {why}", socket.display())))?;
    // Dropping the runtime would wait for calls that hang on an unavailable volume.
    std::process::exit(0)
}

async fn serve(args: CsiArgs) -> Result<(), tower::BoxError> {
    let state_dir = std::path::absolute(args.state_dir)?;
    mortar_common::private::directory(&state_dir)?;
    let listener = listen(&args.role.socket(&state_dir))?;
    let server = Server::builder().add_service(IdentityServer::new(Plugin));
    let mut terminate = signal(SignalKind::terminate())?;
    let mut keepers = None;
    let server = match args.role {
        Role::Controller => {
            server.add_service(ControllerServer::new(controller::Provisioner { state_dir }))
        }
        Role::Node => {
            mounter::offer_client(&state_dir);
            let id = args.node_id.unwrap_or_else(|| {
                rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned()
            });
            let keepers = keepers.insert(Keepers::start(&state_dir, Role::Node, Role::Mounter)?);
            server.add_service(NodeServer::new(node::NodePlugin::new(
                id,
                state_dir,
                keepers.clone(),
            )))
        }
        Role::Mounter => {
            let keepers = keepers.insert(Keepers::start(&state_dir, Role::Mounter, Role::Node)?);
            server.add_service(MounterServer::new(mounter::ClientLauncher::new(
                state_dir,
                keepers.own.clone(),
            )))
        }
    };
    tokio::select! {
        served = server.serve_with_incoming(UnixListenerStream::new(listener)) => Ok(served?),
        _ = terminate.recv() => Ok::<_, tower::BoxError>(()),
    }?;
    Ok(tokio::task::spawn_blocking(move || keepers.iter().for_each(|it| it.leave())).await?)
}

/// Listens on the Unix socket at the path `socket`, with mode 0600. Replaces a stale socket that an
/// exited process has left there.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    if socket
        .symlink_metadata()
        .is_ok_and(|it| it.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(socket).is_err()
    {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600)).map(|()| listener)
}

fn capabilities(features: impl IntoIterator<Item: Into<i32>>) -> Capabilities {
    let capability = |value| Capability {
        feature: Some(Code { value }),
        expansion: None,
    };
    Capabilities {
        all: features
            .into_iter()
            .map(|it| capability(it.into()))
            .collect(),
    }
}

struct Plugin;

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(&self, _: Request<Empty>) -> RpcResult<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: DRIVER_NAME.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> RpcResult<Capabilities> {
        let mut reply = capabilities([PluginFeature::Controller]);
        reply.all.push(Capability {
            feature: None,
            expansion: Some(Code {
                value: Expansion::Online.into(),
            }),
        });
        Ok(Response::new(reply))
    }

    async fn probe(&self, _: Request<Empty>) -> RpcResult<Empty> {
        Ok(Response::new(Empty {}))
    }
}
