//! Heal, scrub and `volume check`.

mod bit_rot;
mod check;
mod corrupt_source;
mod heal_cost;
mod lost_brick;
mod restored_brick;
mod verified_reads;
mod xattr_room;
