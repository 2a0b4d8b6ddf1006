//! The last hour of this host's bricks, for the charts of the status page. Each host samples only itself,
//! in memory, so an unwatched pool sends no request for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_common::events;
use mortar_proto::control::{Activity, BrickState, Event, Sample};
use mortar_sys::{Mutex, ProcessLocal};

use crate::LocalBricks;

/// The time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 360;

static SAMPLES: ProcessLocal<Mutex<VecDeque<Sample>>> = ProcessLocal::new(Mutex::default);

/// The counters of each brick, by its id and incarnation: bytes read and written, operations, and their time.
type Counters = BTreeMap<(u64, u64), [u64; 4]>;

/// Periodically samples the counters of this host's bricks, and keeps the latest samples in memory
/// for the status page's charts. Runs until its runtime stops.
pub fn run(local: Arc<dyn LocalBricks>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut ticks, mut last) = (tokio::time::interval(INTERVAL), Counters::new());
        ticks.tick().await;
        loop {
            ticks.tick().await;
            // A disk may hang, and a shutdown does not wait for this thread.
            let (local, (send, states)) = (Arc::clone(&local), tokio::sync::oneshot::channel());
            mortar_sys::workers::spawn(move || drop(send.send(local.states(""))));
            let sample = sample_of(&states.await.unwrap_or_default(), &mut last);
            let mut samples = SAMPLES.lock();
            samples.push_front(sample);
            samples.truncate(SAMPLES_MAX);
        }
    })
}

fn sample_of(bricks: &[BrickState], last: &mut Counters) -> Sample {
    let now = Counters::from_iter(bricks.iter().map(|it| {
        let times = || it.operations.iter();
        (
            (it.id, it.incarnation),
            [
                it.bytes_read,
                it.bytes_written,
                times().map(|it| it.count()).sum(),
                times().map(|it| it.total_us).sum(),
            ],
        )
    }));
    let [bytes_read, bytes_written, operations, total_us] = std::array::from_fn(|at| {
        now.iter()
            .map(|(brick, counters)| {
                counters[at].saturating_sub(last.get(brick).map_or(0, |it| it[at]))
            })
            .sum()
    });
    *last = now;
    let disks = BTreeMap::from_iter(bricks.iter().map(|it| (&it.device, it)));
    Sample {
        bytes_read,
        bytes_written,
        operations,
        total_us,
        bytes_used: disks
            .values()
            .map(|it| it.bytes_total.saturating_sub(it.bytes_free))
            .sum(),
        bytes_total: disks.values().map(|it| it.bytes_total).sum(),
    }
}

/// Returns this host's recent samples of brick counters and its recent events, newest first, for
/// the status page.
pub fn of_this_host() -> Activity {
    let events = events::recent().into_iter().map(|it| Event {
        age_ms: it.at.elapsed().as_millis() as u64,
        kind: it.kind.name().to_owned(),
        text: it.text,
    });
    Activity {
        samples: SAMPLES.lock().iter().copied().collect(),
        events: events.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_survives_a_restart_and_counts_a_shared_disk_once() {
        let brick = |id, incarnation, bytes_read| BrickState {
            id,
            incarnation,
            bytes_read,
            bytes_total: 100,
            bytes_free: 60,
            ..BrickState::default()
        };
        let mut last = Counters::new();
        sample_of(&[brick(1, 1, 50), brick(2, 1, 50)], &mut last);
        let sample = sample_of(&[brick(1, 1, 57), brick(2, 2, 3)], &mut last);
        assert_eq!((sample.bytes_read, sample.bytes_used), (10, 40));
    }
}
