//! Heal, scrub and `volume check`.

mod check;
mod corrupt_source;
mod flipped_bit;
mod heal_cost;
mod heal_off;
mod lost_brick;
mod restored_brick;
