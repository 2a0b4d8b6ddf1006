//! The admission checks that only concern clients of older releases. Each module is named after the
//! newest release that needs it.

pub(super) mod v0_1;
pub(super) mod v0_3;
