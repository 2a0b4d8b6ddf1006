//! `mortar salvage`: rebuilds a volume's tree from its bricks alone.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::format::format_bytes;
use super::{Failure, Report, print_status};

/// Copies the tree of `bricks` into `destination`, and prints each problem to standard error.
///
/// JSON: `files`, `directories`, `bytes`, `unnamed` (objects without a directory entry),
/// `lost_and_found` (their directory, or null) and `problems` (a count).
pub fn run(
    bricks: &[PathBuf],
    snapshot: Option<&str>,
    destination: &Path,
) -> Result<Report, Failure> {
    let mut report = |problem: &str| print_status(&format!("salvage: {problem}"));
    let done = match snapshot {
        Some(name) => brickd_salvage::salvage_snapshot(bricks, name, destination, &mut report),
        None => brickd_salvage::salvage(bricks, destination, &mut report),
    };
    if let Err(why @ brickd_salvage::SalvageError::Secondary(round)) = &done {
        report(&why.to_string());
        return run(bricks, Some(round), destination);
    }
    let done = done.map_err(|error| Failure(format!("salvage: failed: {error}")))?;
    let verdict = match done.problems {
        0 => "success".to_owned(),
        count => format!("incomplete (problems listed above: {count})"),
    };
    let mut text = format!(
        "salvage: {verdict}: copied {} files ({}) and {} directories to {}",
        done.files,
        format_bytes(done.bytes),
        done.directories,
        destination.display()
    );
    let lost_and_found = done.lost_and_found.map(|path| path.display().to_string());
    if let Some(path) = &lost_and_found {
        text += &format!(
            "\nObjects without a directory entry: {}, in {path}",
            done.unnamed
        );
    }
    let json = json!({
        "files": done.files,
        "directories": done.directories,
        "bytes": done.bytes,
        "unnamed": done.unnamed,
        "lost_and_found": lost_and_found,
        "problems": done.problems,
    });
    Ok(match done.problems {
        0 => Report::new(text, json),
        _ => Report::new(text, json).unhealthy(),
    })
}
