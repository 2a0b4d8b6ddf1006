//! Third-party applications on a mount, with and without a brick failure.

mod programs;
mod real_input;
