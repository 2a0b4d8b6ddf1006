//! Failover tests: killed, frozen and partitioned hosts and clients.

mod client_death;
mod client_eviction;
mod cut_off_client;
mod failover_posix;
mod founding;
mod long_silence;
mod lost_answers;
mod orderly_stop;
mod partitions;
mod short_silence;
mod stall;
mod three_copies;
mod three_peers;
mod wrong_clock;
