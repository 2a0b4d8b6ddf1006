//! What only serves the messages and records of older releases. Each module is named after the
//! newest release that needs it.

mod v0_4;
