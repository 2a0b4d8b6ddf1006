//! Repairs what older releases have left on the bricks. Each module is named after the newest
//! release that needs it.

pub mod v0_2;
pub mod v0_3;
