//! Tests of the CLI, the brickd process, access control and monitoring.

mod access;
mod bad_input;
mod brickd;
mod consequences;
mod doctor;
mod gluster_options;
mod gluster_tools;
mod health;
pub mod metrics;
mod migrate_and_restore;
mod registry_failures;
mod service_locks;
pub mod stale_registry_backup;
mod status_page;
mod suggested_fixes;
