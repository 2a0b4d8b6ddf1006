//! The parts of the startup that only serve older releases. Each module is named after the newest
//! release that needs it.

pub(super) mod v0_2;
