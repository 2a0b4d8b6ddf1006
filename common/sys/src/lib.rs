//! Time, threads, locks, randomness and streams. The product gets them only from here, which
//! `clippy.toml` enforces.
//!
//! They are those of the operating system, unless a test has installed a [`simulation::Simulator`].
//! That replaces the streams, and may switch threads at every lock. It also replaces the C library's
//! clocks, futexes and entropy, so that tokio and other libraries follow the same schedule.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod clock;
mod disk;
mod lock;
pub mod net;
mod often_empty;
mod process_local;
mod random;
mod signal;
pub mod simulation;
pub mod task;
mod thread;
pub mod workers;

pub use clock::{FileTimes, file_clock, now, now_ms, since_boot, wall_clock};
pub use disk::DiskAccess;
pub use lock::{Mutex, MutexGuard, RwLock};
pub use often_empty::{MayBeEmpty, OftenEmpty, OftenEmptyGuard};
pub use process_local::ProcessLocal;
pub use random::{HashMap, HashSet, random, random_below};
pub use signal::Signal;
pub use simulation::is_planted;
pub use thread::{
    runtime, sleep, spawn, spawn_scoped, spawn_with_stack, start_of_process, status_of_thread,
    title_of_process,
};
