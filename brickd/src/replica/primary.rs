//! The copy that serves clients: it judges what they ask for, orders the changes and sends them to the others.
//!
//! The way of a request:
//!
//! 1. [`serve`] reads it. The session must be known, and the lease valid. A request that was done before is
//!    answered from the table of results.
//! 2. [`gate`] has it wait for the keys of its operation.
//! 3. [`plan`] looks at the disk, and fixes everything that could differ between copies: the offset of an
//!    append, the clearing of setuid bits. A change for which a copy has no room is refused here ([`space`]). A
//!    read needs no keys, and is answered here.
//! 4. [`order`] takes the order lock: the change gets its number and its time, and [`streams`] sends it to
//!    every backup.
//! 5. [`pending`] has the thread wait until every backup in sync holds the change. Then the thread applies it
//!    here, and gives the keys back.
//! 6. When all copies in sync have applied the change, the reply leaves, with the objects as they are now. An
//!    open waits for no other copy.
//!
//! [`partners`] opens the streams, [`healing`] and [`scrub`] bring copies in line, [`recover`] is how a copy
//! becomes primary. [`begins`] tells clients where new things in a directory begin, and [`relocations`] has
//! files leave for another replica set.

pub mod answers;
mod asker;
pub mod begins;
pub mod debts;
pub mod foresight;
pub mod gate;
pub mod healing;
pub mod order;
pub mod partners;
pub mod pending;
pub mod plan;
pub mod quarantine;
pub mod recover;
pub mod relocations;
pub mod scrub;
pub mod serve;
pub mod sessions;
pub mod space;
pub mod streams;
pub mod times;
