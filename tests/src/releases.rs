//! Checks the promises to users of earlier releases: their stored volumes open, and their pools are
//! upgraded one host at a time.

mod disk;
mod sample;
pub mod stored;
pub mod upgrade;

pub use sample::{SECONDARY, SNAPSHOT, SOURCE, wait_for_round};
