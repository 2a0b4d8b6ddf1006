//! The subcommands that manage the hosts of a pool: its peers and its clients.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

const RIGHTS_HELP: &str = "RIGHT is read-only, read-write, admin or none. VOLUME may be 'all', and \
    all=admin also administers the pool. VOLUME/PATH confines the client to a directory with a quota. \
    Example: v01/tenant=read-write all=read-only";

/// Subcommands of `mortar peer`.
#[derive(Clone, Debug, Subcommand)]
pub enum PeerCommand {
    /// Add a host to the pool
    Probe {
        /// Host name or address, with :PORT if brickd does not listen on the default port
        #[arg(value_name = "HOST[:PORT]")]
        peer: String,
        /// In a secured pool: the output of 'mortar token' on that host
        #[arg(long)]
        token: Option<String>,
    },
    /// Remove a host from the pool
    Detach {
        /// Host name or address
        #[arg(value_name = "HOST")]
        peer: String,
        /// 'force': detach the host even if it is unreachable
        #[arg(value_name = "force")]
        words: Vec<String>,
    },
    /// Show the other peers and whether they are connected
    Status,
    /// Put a host in a zone, such as a rack; the replicas of a managed volume go to different zones
    Zone {
        /// Host name or address
        #[arg(value_name = "HOST")]
        peer: String,
        /// A name, or 'none' to make the host a zone by itself
        zone: String,
    },
    /// Ask whether a host may be shut down now, and move its primaries away first
    #[command(
        override_usage = "mortar peer maintenance <HOST> {check | start [--for <TIME>] [force] | stop}"
    )]
    Maintenance {
        /// Host name or address
        #[arg(value_name = "HOST")]
        peer: String,
        /// What to do
        action: MaintenanceAction,
        /// 'force': start although a volume or the registry needs the host
        #[arg(value_name = "force")]
        words: Vec<String>,
        /// The maintenance ends by itself after this time, and the host's bricks can then be rebuilt
        #[arg(long = "for", value_name = "TIME", default_value = "4h", value_parser = super::time)]
        length: Duration,
    },
}

/// The actions of `mortar peer maintenance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MaintenanceAction {
    /// Exit with 0 if the pool can do without the host.
    Check,
    /// Check that, hand over its primaries, and rebuild none of its bricks.
    Start,
    /// End the maintenance.
    Stop,
}

/// Subcommands of `mortar pool`.
#[derive(Clone, Debug, Subcommand)]
pub enum PoolCommand {
    /// List all peers, including this one
    List,
    /// Set which hosts may administer the pool over the network; without arguments, show the
    /// setting
    #[command(override_usage = "mortar pool admin-allow [all | peers | <HOST>...]")]
    AdminAllow {
        /// 'all', 'peers', or the addresses (10.0.0.7), networks (10.0.0.0/24) and host names to
        /// allow in addition to the peers
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Switch the running pool to mutual TLS, which cannot be undone; repeat the command until it succeeds
    Secure {
        /// Require TLS even if that shuts out connected clients
        #[arg(long)]
        force: bool,
    },
    /// Replace the CA of a secured pool, after a peer or a backup has left your control
    RotateCa,
    /// Print a new token for the status page and the metrics of a secured pool; the old one ends
    WebToken,
    /// Print the CA certificate for browsers and Prometheus, which vouches only for the pool's hosts
    WebCa,
}

/// Subcommands of `mortar client`.
#[derive(Clone, Debug, Subcommand)]
pub enum ClientCommand {
    /// Register a host's key
    #[command(after_help = RIGHTS_HELP)]
    Add {
        /// A name for the client, such as its host name
        name: String,
        /// The output of 'mortar token' on that host, or - to read it from standard input
        token: String,
        /// The client's rights
        #[arg(value_name = "VOLUME=RIGHT", required = true)]
        rights: Vec<String>,
    },
    /// Replace all rights of a client
    #[command(after_help = RIGHTS_HELP)]
    Set {
        /// The client's name
        name: String,
        /// The client's new rights
        #[arg(value_name = "VOLUME=RIGHT", required = true)]
        rights: Vec<String>,
    },
    /// Manage the enrollment tokens with which several hosts register themselves
    #[command(subcommand, infer_subcommands = true)]
    Token(TokenCommand),
    /// List the clients and their rights
    List,
    /// Remove a client and end its sessions
    Remove {
        /// The client's name
        name: String,
    },
}

/// Subcommands of `mortar client token`.
#[derive(Clone, Debug, Subcommand)]
pub enum TokenCommand {
    /// Print a new token for 'mortar enroll'; each host that uses it gets its own key
    #[command(after_help = RIGHTS_HELP)]
    Create {
        /// A name for the token
        name: String,
        /// The rights of the hosts that enroll
        #[arg(value_name = "VOLUME=RIGHT", required = true)]
        rights: Vec<String>,
        /// How many hosts may enroll
        #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
        /// How long the token is valid
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = super::time)]
        expires: Duration,
    },
    /// List the tokens, with their rights and what is left of them
    List,
    /// Void a token; the hosts that have used it stay clients
    Revoke {
        /// The token's name
        name: String,
    },
}

/// Arguments of `mortar enroll`.
#[derive(Clone, Debug, Args)]
pub struct Enroll {
    /// A file with the output of 'mortar client token create', or - for standard input
    pub file: PathBuf,
    /// With --host: the client's name [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
}
