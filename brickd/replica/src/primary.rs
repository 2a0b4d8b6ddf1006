//! The primary replica: validates client requests, orders the resulting changes and replicates them
//! to the backups.
//!
//! The path of a request:
//!
//! 1. [`serve`] reads the request. The session must be known and the lease valid. A duplicate
//!    request is served from the reply cache.
//! 2. [`conflict_scheduler`] blocks the request until it holds the conflict keys of its operation.
//! 3. [`plan`] inspects the disk and resolves everything that could differ between replicas, such
//!    as the offset of an append or the clearing of setuid bits. A change for which a replica lacks
//!    free space is rejected here ([`space`]). A read needs no keys and is served at this point.
//! 4. [`order`] takes the order lock and assigns the change its number and timestamp, and
//!    [`streams`] sends it to every backup.
//! 5. [`pending`] blocks the thread until every in-sync backup has received the change. The thread
//!    then applies the change locally and releases the keys.
//! 6. Once all in-sync replicas have applied the change, the reply is sent with the current
//!    attributes of the objects. An open does not wait for other replicas.
//!
//! Before step 4, [`leases`] recalls what other mounts cache, [`snapshots`] saves what the change
//! would destroy, and [`quota`] checks its growth. [`refusals`] settles a change that a disk cannot
//! store. [`sessions`] and [`silent_sessions`] end the sessions of clients.
//!
//! [`replication`] opens the replication streams, [`heal_driver`] and [`scrub`] repair replicas,
//! and [`recover`] promotes a replica to primary. [`tenure`] holds the state that ends with that
//! role.

pub(crate) mod ack_reader;
pub mod conflict_scheduler;
pub(crate) mod heal_driver;
pub(crate) mod leases;
pub(crate) mod lock_grace;
pub(crate) mod order;
pub(crate) mod pending;
pub(crate) mod snapshots;

pub(crate) mod quota;
pub(crate) mod recover;
pub(crate) mod refusals;
pub(crate) mod replica_client;
pub(crate) mod replication;
pub mod scrub;
pub(crate) mod serve;
pub(crate) mod sessions;
pub(crate) mod silent_sessions;
pub mod space;
pub(crate) mod streams;
pub(crate) mod tenure;
pub(crate) mod times;
