//! What the metrics of one brick are computed from.

use mortar_proto::control::{BrickHeal, BrickState};

/// The metric values of one brick.
pub struct BrickMetrics {
    /// The name of the brick's volume.
    pub volume: String,
    /// Whether that volume is started.
    pub is_started: bool,
    /// Index of its replica set.
    pub set: u32,
    /// The lowest index of the volume's replica sets. Mounts report their latencies to that set.
    pub first_set: u32,
    /// The state that `volume status` shows.
    pub state: BrickState,
    /// The report that `volume heal info` shows; `None` if the brick is not running.
    pub heal: Option<BrickHeal>,
}
