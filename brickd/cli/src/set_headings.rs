//! Replica set headings in reports. Bricks are listed in `volume create` order, so each set's
//! bricks are contiguous.

use std::fmt::Write;

use crate::gluster::Dialect;

/// Writes a heading before the first brick of each replica set, if the volume has several sets.
pub struct SetHeadings {
    enabled: bool,
    last: Option<u32>,
}

impl SetHeadings {
    /// Creates a writer for the "Replica set N:" headings in a list of bricks. `sets` yields each
    /// brick's replica set index, in list order. Headings are disabled if there is only one set,
    /// if every set has a single brick, and in GlusterFS's dialect.
    pub fn new(sets: impl Iterator<Item = u32>) -> Self {
        let sets: Vec<u32> = sets.collect();
        let is_replicated = sets.windows(2).any(|pair| pair[0] == pair[1]);
        SetHeadings {
            enabled: is_replicated
                && sets.first() != sets.last()
                && Dialect::current() == Dialect::Mortar,
            last: None,
        }
    }

    /// Appends a "Replica set N:" heading to `text` if `set` differs from that of the previous
    /// call. Does nothing if headings are disabled.
    pub fn write_if_new_set(&mut self, text: &mut String, set: u32) {
        if self.enabled && self.last.replace(set) != Some(set) {
            let _ = writeln!(text, "Replica set {set}:");
        }
    }
}
