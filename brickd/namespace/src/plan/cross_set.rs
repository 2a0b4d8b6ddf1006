//! The planner's cases that involve a second replica set: pointers, renames between sets and migrations.
//! The distribution layer sends the requests that these plans call for.

pub(super) mod detach;
pub(super) mod exchange_between_sets;
pub(super) mod forwarding;
mod internal_dirs;
pub(super) mod migrating;
pub(super) mod pointer_target;
pub(super) mod remote;
pub(super) mod remote_request;
pub(super) mod rename_decision;
pub(super) mod rename_destination;
pub(super) mod rename_intent;
pub(super) mod rename_pointer;
pub(super) mod rename_source;
pub(super) mod repoint;
pub(super) mod take_over;
pub(super) mod unnamed;
pub(super) mod versions_dir;
