//! Failover tests: killed, frozen and partitioned hosts and clients.

mod basic_scenario;
mod client_death;
mod client_eviction;
mod clock_skew;
mod graceful_stop;
mod idle_clients;
mod isolated_peer;
mod lock_release;
mod long_partition;
mod lost_locks;
mod lost_replies;
mod open_state;
mod partitioned_client;
mod primary_placement;
mod stall;
