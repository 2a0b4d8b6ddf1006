//! Lists the scenarios that take the most CPU time. Their elapsed time is mostly the wait for a free CPU.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

const LISTED_MAX: usize = 10;

/// By scenario, the CPU time of all its seeds.
static TIMES: Mutex<BTreeMap<&str, Duration>> = Mutex::new(BTreeMap::new());

pub fn add(scenario: &'static str, cpu_time: Duration) {
    *TIMES.lock().unwrap().entry(scenario).or_default() += cpu_time;
}

pub fn print() {
    let mut times = Vec::from_iter(TIMES.lock().unwrap().clone());
    if times.is_empty() {
        return;
    }
    times.sort_by_key(|it| std::cmp::Reverse(it.1));
    println!("slowest scenarios:");
    for (name, time) in times.iter().take(LISTED_MAX) {
        println!("{:6.1} s CPU  {name}", time.as_secs_f64());
    }
}
