//! Entry point of the `brickd` server.

use std::process::ExitCode;

use brickd::daemon::{self, Config};
use clap::Parser;

fn main() -> ExitCode {
    let config = Config::parse();
    match daemon::run(&config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("brickd: {error}");
            ExitCode::FAILURE
        }
    }
}
