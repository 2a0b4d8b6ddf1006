//! What only serves older releases, outside the protocols of `core`. Each module is named after the
//! newest release that needs it. The recovery of their stored state is in
//! [`crate::core::recovery::compat`].

pub(super) mod v0_2;
pub(super) mod v0_3;
