//! What the replies of brickd say about a volume. The text, JSON and XML of the commands share it.

pub mod drain;
pub mod heal;
pub mod rebalance;
pub mod volume;
