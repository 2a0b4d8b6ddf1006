//! Parsing and validation of the brick specifications that `volume create` accepts.

use std::fmt;
use std::str::FromStr;

use mortar_proto::registry::{Peer, View};

use crate::Refusal;

/// Maximum length of a brick path in bytes. Paths inside the brick must still fit in PATH_MAX.
pub const BRICK_PATH_BYTES_MAX: usize = 1024;
/// Maximum replica count of a volume.
pub const REPLICA_MAX: u32 = 3;

/// A brick specification, `HOST:/ABSOLUTE/PATH`, with a normalized path.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BrickSpec {
    /// The host's name or address.
    pub host: String,
    /// The normalized absolute path: no `.`, `..`, double slash or trailing slash.
    pub path: String,
}

impl fmt::Display for BrickSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.path)
    }
}

impl BrickSpec {
    /// Rewrites an error from the brick's host so that it names the brick as `HOST:/PATH`.
    pub fn qualify_error(&self, refusal: &Refusal) -> Refusal {
        let (text, name) = (&refusal.0, self.to_string());
        Refusal(match text.contains(&self.path) {
            _ if text.contains(&name) => text.clone(),
            true => text.replacen(&self.path, &name, 1),
            false => format!("{name}: {text}"),
        })
    }
}

impl FromStr for BrickSpec {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let wrong = || {
            let shown = text.escape_debug();
            Refusal(format!(
                "Wrong brick type: {shown}, use <HOSTNAME>:<export-dir-abs-path>"
            ))
        };
        let (host, path) = text.split_once(":/").ok_or_else(wrong)?;
        let is_host_char =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
        let bare = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        if bare.is_empty() || bare.starts_with('-') || !bare.chars().all(is_host_char) {
            return Err(wrong());
        }
        Ok(BrickSpec {
            host: bare.to_owned(),
            path: normalize_path(path, text)?,
        })
    }
}

/// Parses the brick arguments of a command and runs the checks that need no pool state: transport,
/// replica count, brick count and duplicates.
///
/// # Errors
/// The first problem found, as the message that the CLI prints.
pub fn check_request(
    replica: u32,
    transport: &str,
    bricks: &[String],
) -> Result<Vec<BrickSpec>, Refusal> {
    check_shape(replica, transport)?;
    let specs = parse(bricks)?;
    if specs.len() % replica as usize != 0 {
        return Err(Refusal(format!(
            "number of bricks is not a multiple of replica count: {} bricks, replica {replica}",
            specs.len()
        )));
    }
    Ok(specs)
}

/// Checks the replica count and the transport of a new volume.
///
/// # Errors
/// The first problem found, as the message that the CLI prints.
pub fn check_shape(replica: u32, transport: &str) -> Result<(), Refusal> {
    if !matches!(transport, "" | "tcp") {
        return Err(Refusal(format!(
            "incorrect transport protocol specified: '{transport}'; Mortar supports only tcp"
        )));
    }
    if !(1..=REPLICA_MAX).contains(&replica) {
        return Err(Refusal(format!(
            "replica count must be between 1 and {REPLICA_MAX}, not {replica}"
        )));
    }
    Ok(())
}

/// Parses a non-empty list of `HOST:/PATH` brick arguments and rejects duplicates.
///
/// # Errors
/// The first problem found, as the message that the CLI prints.
pub fn parse(bricks: &[String]) -> Result<Vec<BrickSpec>, Refusal> {
    if bricks.is_empty() {
        return Err(Refusal::new(
            "no bricks given: specify each as HOST:/ABSOLUTE/PATH",
        ));
    }
    let specs = bricks
        .iter()
        .map(|text| text.parse())
        .collect::<Result<Vec<BrickSpec>, _>>()?;
    for (at, spec) in specs.iter().enumerate() {
        if specs[..at].contains(spec) {
            return Err(Refusal(format!("Found duplicate exports {spec}")));
        }
    }
    Ok(specs)
}

/// Returns a split-brain warning if a volume is replicated, has several replica `sets`, and its
/// pool has exactly two `peers`. Such a volume cannot merge diverged replicas. Returns ""
/// otherwise.
pub fn two_peer_warning(sets: u32, replica: u32, peers: usize) -> &'static str {
    match sets > 1 && replica > 1 && peers == 2 {
        true => {
            "\nIf the network between the two hosts is partitioned and both accept writes \
             without quorum (split-brain), the volume continues with one host's data. The other \
             host's changes are kept until you resolve the split-brain. A third peer prevents \
             this: 'mortar peer probe HOST'."
        }
        false => "",
    }
}

/// The error message for two bricks of one replica set on the same host.
pub const SAME_HOST: &str = "Multiple bricks of a replicate volume are present on the same \
    server. This setup is not optimal. Bricks should be on different nodes to have best fault \
    tolerant configuration. Use 'force' at the end of the command if you want to override this \
    behavior.";

/// Fails if the path of a new brick equals, contains or is inside the path of another new or
/// existing brick on the same peer.
pub fn check_no_overlap(view: &View, bricks: &[(Peer, BrickSpec)]) -> Result<(), Refusal> {
    for (at, (peer, spec)) in bricks.iter().enumerate() {
        for (other_peer, other) in &bricks[..at] {
            if other_peer.id == peer.id && (spec.path == other.path) {
                return Err(Refusal(format!("Found duplicate exports {spec}")));
            }
            if other_peer.id == peer.id && nested(&spec.path, &other.path) {
                return Err(Refusal(format!(
                    "brick {spec} and brick {other} overlap: one is inside the other"
                )));
            }
        }
        for (volume, brick) in view
            .volumes
            .values()
            .flat_map(|v| v.bricks.iter().map(move |b| (v, b)))
        {
            if brick.peer != peer.id {
                continue;
            }
            if brick.path == spec.path {
                return Err(Refusal(format!(
                    "{spec} is already part of a volume ({})",
                    volume.name
                )));
            }
            if nested(&spec.path, &brick.path) {
                return Err(Refusal(format!(
                    "Brick: {spec} not available. Brick may be containing or be contained by an \
                     existing brick ({} of volume {}).",
                    brick.path, volume.name
                )));
            }
        }
    }
    Ok(())
}

fn nested(one: &str, other: &str) -> bool {
    let inside = |inner: &str, outer: &str| {
        inner
            .strip_prefix(outer)
            .is_some_and(|rest| rest.starts_with('/'))
    };
    inside(one, other) || inside(other, one)
}

/// Validates and normalizes a brick path. `rest` is the path after its leading slash; `whole` is
/// the full specification, for error messages.
fn normalize_path(rest: &str, whole: &str) -> Result<String, Refusal> {
    let shown = whole.escape_debug();
    let mut path = String::new();
    for part in rest.split('/').filter(|part| !part.is_empty()) {
        if matches!(part, "." | "..") {
            return Err(Refusal(format!(
                "the brick path in {shown} must not contain '.' or '..'"
            )));
        }
        if part.chars().any(char::is_control) {
            return Err(Refusal(format!(
                "the brick path in {shown} contains a control character"
            )));
        }
        path.push('/');
        path.push_str(part);
    }
    if path.is_empty() {
        return Err(Refusal(format!(
            "{shown}: the root directory cannot be a brick"
        )));
    }
    if path.len() > BRICK_PATH_BYTES_MAX {
        return Err(Refusal(format!(
            "the brick path is {} bytes long; at most {BRICK_PATH_BYTES_MAX} are allowed",
            path.len()
        )));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(replica: u32, transport: &str, bricks: &[&str]) -> String {
        let bricks: Vec<String> = bricks.iter().map(|b| (*b).to_owned()).collect();
        check_request(replica, transport, &bricks).unwrap_err().0
    }

    #[test]
    fn brick_spec_is_host_and_absolute_path() {
        let spec: BrickSpec = "gfs01://data//b1/".parse().unwrap();
        assert_eq!(spec.to_string(), "gfs01:/data/b1");
        assert_eq!("[fd00::1]:/b".parse::<BrickSpec>().unwrap().host, "fd00::1");
        for bad in [
            "gfs01:data",
            "/data",
            "gfs01",
            ":/data",
            "-x:/data",
            "a b:/data",
            "",
        ] {
            let message = bad.parse::<BrickSpec>().unwrap_err().0;
            assert!(
                message.starts_with("Wrong brick type: "),
                "{bad}: {message}"
            );
        }
        assert!(
            "h:/a/../b"
                .parse::<BrickSpec>()
                .unwrap_err()
                .0
                .contains("'..'")
        );
        assert!(
            "h:/a\nb"
                .parse::<BrickSpec>()
                .unwrap_err()
                .0
                .contains("control character")
        );
        assert!(
            "h:/"
                .parse::<BrickSpec>()
                .unwrap_err()
                .0
                .contains("root directory")
        );
        let long = format!("h:/{}", "x".repeat(2000));
        assert!(
            long.parse::<BrickSpec>()
                .unwrap_err()
                .0
                .contains("2001 bytes")
        );
    }

    #[test]
    fn counts_transport_and_duplicates_are_validated() {
        assert!(refusal(2, "rdma", &["a:/b", "b:/b"]).contains("incorrect transport"));
        assert!(refusal(0, "tcp", &["a:/b"]).contains("between 1 and 3"));
        assert!(refusal(4, "tcp", &["a:/b"]).contains("between 1 and 3"));
        assert!(refusal(2, "tcp", &["a:/b"]).contains("not a multiple of replica count"));
        assert!(refusal(2, "tcp", &["a:/b", "a:/b/"]).contains("Found duplicate exports a:/b"));
        assert!(refusal(1, "", &[]).contains("no bricks"));
    }
}
