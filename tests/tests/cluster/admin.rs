//! Tests of the CLI, the brickd process, access control and monitoring.

mod access;
mod bad_input;
mod brickd;
mod cures;
mod doctor;
mod health;
mod metrics;
mod moving_in;
mod old_registry;
mod page;
mod registry_trouble;
mod services;
