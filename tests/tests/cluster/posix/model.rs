//! Random operation sequences give the same results on a mount as on the underlying file system.
//!
//! To run more sequences or to repeat one, set `MORTAR_MODEL_CASES` and `MORTAR_MODEL_SEED`, or use
//! `cargo run --profile test -p tests --bin model -- --cases N --seed SEED`.

use tests::model::{BrickOutages, Run, run};
use tests::scale;

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

fn run_sequences(bricks: BrickOutages, cases: u32) {
    let cases = env_number("MORTAR_MODEL_CASES").map_or(cases, |cases| cases as u32);
    let seed = scale::seed("MORTAR_MODEL_SEED");
    println!("MORTAR_MODEL_SEED={seed} MORTAR_MODEL_CASES={cases}");
    let settings = Run {
        cases,
        seed,
        bricks,
    };
    match run(settings) {
        Ok(summary) => println!("{summary}"),
        Err(failure) => panic!("{failure}"),
    }
}

#[test(guarantee)]
fn random_operations_match_the_local_file_system() {
    run_sequences(BrickOutages::Disabled, scale::pick(16, 2_000));
}

#[test]
fn random_operations_match_while_bricks_are_killed_and_restarted() {
    run_sequences(BrickOutages::Enabled, scale::pick(4, 300));
}
