//! The quota metrics. Each primary reports the usage of its own replica set.

use std::fmt;

use mortar_proto::control::BrickState;
use mortar_proto::quota::Resource;
use mortar_proto::registry::{QuotaState, Volume};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

/// Maximum number of series of one metric. The quotas that are closest to a limit come first.
const SERIES_MAX: usize = 10_000;

#[derive(Clone, Debug)]
struct Series {
    labels: [(&'static str, String); 3],
    /// The usage in this host's primaries, the limit and the soft limit.
    values: [u64; 3],
}

const METRICS: [(&str, &str); 3] = [
    (
        "quota_used",
        "Bytes or objects under a quota, in the replica sets whose primary is on this host",
    ),
    ("quota_limit", "The hard limit of a quota"),
    ("quota_soft_limit", "The soft limit of a quota"),
];

/// The quotas of the volumes that have a primary on this host.
#[derive(Clone, Debug, Default)]
pub struct QuotaMetrics {
    series: Vec<Series>,
    /// For each volume, the number of quotas without a directory.
    unenforced: Vec<(String, i64)>,
}

impl QuotaMetrics {
    pub fn add(&mut self, volume: &Volume, bricks: &[BrickState]) {
        if bricks.iter().all(|it| it.usage.is_none()) {
            return;
        }
        let reports = volume.quota_reports(bricks).into_iter();
        self.unenforced.push((
            volume.name.clone(),
            mortar_admin_common::health::quota_problems(volume).count() as i64,
        ));
        // A quota without a directory limits nothing.
        for report in reports.filter(|it| it.quota.state() != QuotaState::QuotaMissing) {
            let path = &report.quota.path;
            self.series
                .extend(Resource::ALL.into_iter().filter_map(|resource| {
                    let limit = report.quota.limit(resource)?;
                    Some(Series {
                        labels: [
                            ("volume", volume.name.clone()),
                            (
                                "path",
                                path.replace(|it: char| it.is_control() && it != '\n', "\u{fffd}"),
                            ),
                            ("resource", resource.name().to_owned()),
                        ],
                        values: [report.usage.of(resource), limit.hard, limit.soft()],
                    })
                }));
        }
        self.series
            .sort_by_key(|it| it.values[1] / it.values[0].max(1));
        self.series.truncate(SERIES_MAX);
    }
}

impl Collector for QuotaMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (at, (name, help)) in METRICS.into_iter().enumerate() {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for series in &self.series {
                metric
                    .encode_family(&series.labels)?
                    .encode_gauge(&i64::try_from(series.values[at]).unwrap_or(i64::MAX))?;
            }
        }
        let help = "Quotas that limit nothing, because their directory was removed";
        let mut metric =
            encoder.encode_descriptor("quotas_unenforced", help, None, MetricType::Gauge)?;
        for (volume, count) in &self.unenforced {
            metric
                .encode_family(&[("volume", volume.as_str())])?
                .encode_gauge(count)?;
        }
        Ok(())
    }
}
