//! What the admin service and its clients share: addresses, the checks of arguments, and the
//! descriptions of a pool's state. The messages themselves are in `mortar-proto`.

pub mod brick_hosts;
pub mod bricks;
pub mod disks;
pub mod geo_status;
pub mod health;
pub mod overview;
pub mod snapshots;
pub mod wall_clock;

use brickd_options::InvalidOption;

/// Name of the admin socket in the data directory.
pub const SOCKET_NAME: &str = "admin.sock";
/// Default data directory of brickd.
pub const DATA_DIR: &str = "/var/lib/mortar";
/// Default TCP port of brickd.
pub const PORT: u16 = 24017;
/// Maximum size of a control-plane message. A heal report holds 1000 paths of up to 4 KiB per
/// brick.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The error of a failed admin command: a message for the administrator. Nothing was changed,
/// unless the message says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

impl Refusal {
    /// Creates a command error from any message or error value.
    pub fn new(message: impl ToString) -> Self {
        Refusal(message.to_string())
    }
}

impl From<InvalidOption> for Refusal {
    fn from(invalid: InvalidOption) -> Self {
        Refusal(invalid.0)
    }
}
