//! The former path of [`Random`].

pub use crate::random::Random;
