//! Checks random operation sequences against the local disk and an in-memory model: `model --cases
//! 1000`. To reproduce a failure: `model --cases 1 --seed SEED`.

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use tests::model::{BrickOutages, Run, run};

/// Runs random operation sequences until all pass or one fails. Needs root.
#[derive(Parser)]
struct Arguments {
    /// Number of sequences to run.
    #[arg(long, default_value_t = 100)]
    cases: u32,
    /// Seed of the first sequence, incremented for each further one. Default: random.
    #[arg(long)]
    seed: Option<u64>,
    /// Kill and restart bricks during the sequences.
    #[arg(long)]
    outages: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let began = Instant::now();
    let config = Run {
        cases: arguments.cases,
        seed: arguments.seed.unwrap_or_else(rand::random),
        bricks: if arguments.outages {
            BrickOutages::Enabled
        } else {
            BrickOutages::Disabled
        },
    };
    println!("seed {}", config.seed);
    match run(config) {
        Ok(summary) => {
            println!("{summary}; {:.1} s", began.elapsed().as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
    }
}
