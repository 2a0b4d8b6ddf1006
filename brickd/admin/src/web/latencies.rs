//! Operation latencies as Prometheus histograms.

use std::cmp::Reverse;
use std::fmt;

use mortar_common::latency::BOUNDS_US;
use mortar_proto::control::CopyRole;
use mortar_proto::data::OperationTimes;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use super::brick_metrics::BrickMetrics;

#[derive(Clone, Debug, EncodeLabelSet)]
struct BrickLabels {
    volume: String,
    set: u32,
    brick: String,
    operation: String,
}

#[derive(Clone, Debug, EncodeLabelSet)]
struct ClientLabels {
    volume: String,
    client: String,
    mount_point: String,
    operation: String,
}

/// A histogram metric family: one histogram per label set.
#[derive(Debug)]
pub struct Histograms<Labels> {
    name: &'static str,
    help: &'static str,
    all: Vec<(Labels, OperationTimes)>,
}

/// Returns a collector of the latency histograms of client requests on this host's bricks, by brick
/// and operation.
pub fn brick_histograms(bricks: &[BrickMetrics]) -> impl Collector {
    let of = |brick: &BrickMetrics| {
        let labels = |it: &OperationTimes| BrickLabels {
            volume: brick.volume.clone(),
            set: brick.set,
            brick: brick.name(),
            operation: it.operation.clone(),
        };
        let times = brick.state.operations.iter();
        times.map(|it| (labels(it), it.clone())).collect::<Vec<_>>()
    };
    Histograms {
        name: "brick_operation",
        help: "Latency of client requests, measured in the brick",
        all: bricks.iter().flat_map(of).collect(),
    }
}

/// Returns a Prometheus collector of the operation latency histograms that mounts have reported. To
/// avoid duplicates across hosts, it uses only those of `bricks` that are the primary of their
/// volume's first replica set.
///
/// Only the `clients_max` mounts with the most operations are included.
pub fn client_histograms(bricks: &[BrickMetrics], clients_max: usize) -> impl Collector {
    let exports_clients = |brick: &&BrickMetrics| {
        brick.set == brick.first_set && brick.state.role() == CopyRole::CopyPrimary
    };
    let bricks = bricks.iter().filter(exports_clients);
    let clients = bricks.flat_map(|brick| brick.state.clients.iter().map(move |it| (brick, it)));
    let mut clients: Vec<_> = clients.collect();
    clients.sort_by_cached_key(|(_, it)| {
        Reverse(
            it.operations
                .iter()
                .fold(0, |sum: u64, it| sum.saturating_add(it.count())),
        )
    });
    let mut all = Vec::new();
    for (brick, client) in clients.into_iter().take(clients_max) {
        all.extend(client.operations.iter().map(|it| {
            let labels = ClientLabels {
                volume: brick.volume.clone(),
                client: format!("{}:{}", client.host, client.pid),
                mount_point: client.mount_point.clone(),
                operation: it.operation.clone(),
            };
            (labels, it.clone())
        }));
    }
    Histograms {
        name: "client_operation",
        help: "Latency of file system operations, measured in the client",
        all,
    }
}

impl<Labels> Collector for Histograms<Labels>
where
    Labels: EncodeLabelSet + fmt::Debug + Send + Sync + 'static,
{
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        if self.all.is_empty() {
            return Ok(());
        }
        let seconds = |us: u64| us as f64 / 1e6;
        let kind = MetricType::Histogram;
        let mut family =
            encoder.encode_descriptor(self.name, self.help, Some(&Unit::Seconds), kind)?;
        for (labels, times) in &self.all {
            let bounds = BOUNDS_US.iter().map(|bound| seconds(*bound));
            let bounds = bounds.chain([f64::INFINITY]);
            let buckets: Vec<(f64, u64)> = bounds.zip(times.buckets.iter().copied()).collect();
            let mut one = family.encode_family(labels)?;
            let total = seconds(times.total_us);
            one.encode_histogram::<NoLabelSet>(total, times.count(), &buckets, None)?;
        }
        Ok(())
    }
}
