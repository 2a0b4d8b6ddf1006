//! Code that only serves servers of old releases. Each module is named after the last release that
//! needs it.

pub(super) mod v0_1;
pub(super) mod v0_2;
pub(super) mod v0_4;
