//! Checks the promises to users of earlier releases: their stored volumes open, and a pool of the
//! last release is upgraded one host at a time.

mod disk;
pub mod interrupted;
mod sample;
pub mod stored;
pub mod upgrade;

pub use sample::{
    MANAGED_SOURCE, MANAGED_VOLUME, Migration, SECONDARY, SNAPSHOT, SOURCE, wait_for_round,
};
