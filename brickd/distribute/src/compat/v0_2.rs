//! What only serves releases up to 0.2.0: their clients, and the objects that they misplaced.

mod clients;
mod misplaced;

pub use self::clients::admit_or_refuse_client;
