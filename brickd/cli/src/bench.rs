//! `mortar bench`: runs the same workloads on a mounted volume and on other directories, and
//! compares the rates.

mod workload;

use std::fmt::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fuse_client::mounts;
use mortar_proto::control::Empty;
use serde_json::{Value, json};

use super::session::Session;
use super::{Failure, Report, print_status};
use workload::{Bench, WORKLOADS, Workload};

/// Width of the workload name column.
const NAME_WIDTH: usize = 26;

/// The rates measured in one directory, in the order of `WORKLOADS`.
struct Measurement {
    dir: PathBuf,
    rates: Vec<f64>,
}

/// Runs `mortar bench`: measures every workload in `dir` (on a mounted volume) and, for comparison,
/// in the directories `others`. `each` is the time budget per workload and directory. If `others`
/// is empty, compares with the disk of this host's brick, if one is found.
pub async fn run(
    dir: &Path,
    mut others: Vec<PathBuf>,
    each: Duration,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    if others.is_empty() {
        others.extend(local_brick_parent(dir, session).await);
    }
    if others.is_empty() {
        print_status(
            "Cannot find a local brick of this volume whose disk can be used for comparison: to \
             compare, specify a directory on a local disk.",
        );
    }
    let dirs = std::iter::once(dir.to_owned()).chain(others);
    let benches = { dirs }
        .enumerate()
        .map(|(at, dir)| Bench::create(&dir, at));
    let benches: Vec<Bench> = benches.collect::<Result<_, _>>().map_err(failed)?;
    let mut measured: Vec<Measurement> = benches
        .iter()
        .map(|bench| Measurement {
            dir: bench.parent_dir().to_owned(),
            rates: Vec::new(),
        })
        .collect();
    for kind in WORKLOADS {
        print_status(&format!("{} ...", kind.name()));
        for (bench, measured) in benches.iter().zip(&mut measured) {
            measured
                .rates
                .push(bench.measure(kind, each).map_err(failed)?);
        }
    }
    Ok(Report::new(text(&measured), to_json(&measured)))
}

fn failed(why: String) -> Failure {
    Failure(format!("bench: failed: {why}"))
}

/// Finds this host's brick of the volume mounted at or above `dir`, and returns the brick's parent
/// directory. Returns `None` if no local brick is found or its parent is on another device.
async fn local_brick_parent(dir: &Path, session: &Session<'_>) -> Option<PathBuf> {
    let volume = volume_of(dir)?;
    let mut client = session.client().await.ok()?;
    let peers = session.call(client.peer_status(Empty {})).await.ok()?;
    let me = peers
        .peers
        .iter()
        .find(|peer| peer.local)?
        .peer
        .as_ref()?
        .id;
    let view = session.call(client.get_view(Empty {})).await.ok()?;
    let brick = view
        .volumes
        .get(&volume)?
        .bricks
        .iter()
        .find(|it| it.peer == me)?;
    let brick = Path::new(&brick.path);
    let parent = brick.parent()?;
    let device = |path: &Path| std::fs::metadata(path).map(|it| it.dev()).ok();
    (device(brick)? == device(parent)?).then(|| parent.to_owned())
}

/// Returns the name of the Mortar volume that contains the given path, according to the mount
/// table. Returns `None` if the path is not on a Mortar mount.
pub fn volume_of(dir: &Path) -> Option<String> {
    let mount = mounts::containing(&dir.canonicalize().ok()?).ok()?;
    let source = mount.source.split_once(":/");
    let (_, volume) = source.filter(|_| mount.is_mortar())?;
    volume.split('/').next().map(str::to_owned)
}

fn text(measured: &[Measurement]) -> String {
    let mut text = String::new();
    for (at, one) in measured.iter().enumerate() {
        let _ = writeln!(text, "{}: {}", column_letter(at), one.dir.display());
    }
    let _ = write!(text, "\n{:<NAME_WIDTH$}", "");
    for at in 0..measured.len() {
        let _ = write!(text, " {:>12}", column_letter(at));
    }
    for at in 1..measured.len() {
        let _ = write!(text, " {:>8}", format!("A / {}", column_letter(at)));
    }
    text.push('\n');
    for (row, kind) in WORKLOADS.iter().enumerate() {
        let _ = write!(text, "{:<NAME_WIDTH$}", kind.name());
        for one in measured {
            let _ = write!(text, " {:>12}", format_rate(*kind, one.rates[row]));
        }
        for other in &measured[1..] {
            let ratio = measured[0].rates[row] / other.rates[row].max(f64::MIN_POSITIVE);
            let _ = write!(text, " {ratio:>8.2}");
        }
        text.push('\n');
    }
    text
}

fn column_letter(at: usize) -> char {
    char::from(b'A' + (at % 26) as u8)
}

fn format_rate(kind: Workload, rate: f64) -> String {
    match kind.is_stream() {
        true => format!("{:.0} MiB/s", rate / f64::from(1 << 20)),
        false => format!("{rate:.0}/s"),
    }
}

/// Formats the benchmark results as `{"folders": [...], "work": [{name, unit, rates: [...]}]}`.
fn to_json(measured: &[Measurement]) -> Value {
    let dirs = measured.iter().map(|one| one.dir.to_string_lossy());
    let work = WORKLOADS.iter().enumerate().map(|(row, kind)| {
        let rates: Vec<f64> = measured.iter().map(|one| one.rates[row]).collect();
        let unit = if kind.is_stream() {
            "bytes_per_s"
        } else {
            "per_s"
        };
        json!({ "name": kind.name(), "unit": unit, "rates": rates })
    });
    json!({ "folders": dirs.collect::<Vec<_>>(), "work": work.collect::<Vec<Value>>() })
}
