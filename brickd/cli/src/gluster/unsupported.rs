//! GlusterFS commands that Mortar does not support, each with an alternative.
//!
//! Consulted only after clap has rejected a command line, so an entry cannot shadow a Mortar
//! command.

use crate::Failure;

/// Flags that take the next argument as their value.
const FLAGS_WITH_VALUE: [&str; 5] = ["--mode", "--host", "--remote-host", "--socket", "--timeout"];
/// Minimum length of an abbreviation of a command in [`COMMANDS`].
const PREFIX_LEN_MIN: usize = 3;

struct UnsupportedCommand {
    group: Option<&'static str>,
    command: &'static str,
    alternative: &'static str,
}

const fn volume(command: &'static str, alternative: &'static str) -> UnsupportedCommand {
    UnsupportedCommand {
        group: Some("volume"),
        command,
        alternative,
    }
}

const fn top_level(command: &'static str, alternative: &'static str) -> UnsupportedCommand {
    UnsupportedCommand {
        group: None,
        command,
        alternative,
    }
}

const COMMANDS: [UnsupportedCommand; 11] = [
    volume("top", "'mortar top NAME' shows the activity of each client"),
    volume(
        "inode-quota",
        "'mortar volume quota NAME enable' also enables limit-objects",
    ),
    volume(
        "clear-locks",
        "'mortar volume status NAME locks' lists the locks, and 'mortar volume evict NAME HOST:PID' \
         frees those of one mount",
    ),
    volume(
        "statedump",
        "to inspect a volume, use 'mortar volume status NAME detail', 'mortar registry status' \
         and the logs",
    ),
    volume(
        "log",
        "to rotate logs, use logrotate: brickd and mounts reopen their log files on SIGHUP",
    ),
    volume(
        "barrier",
        "for a consistent backup, run 'mortar snapshot create' and copy from .snaps",
    ),
    volume(
        "sync",
        "all peers share one registry, so there is nothing to synchronise; 'mortar registry \
         status' shows which peers lag behind",
    ),
    top_level(
        "get-state",
        "'mortar --json volume info', 'mortar --json volume status' and 'mortar --json peer \
         status' print the state in machine-readable form",
    ),
    top_level(
        "nfs-ganesha",
        "export a mounted volume with the host's NFS server or Samba",
    ),
    top_level(
        "global",
        "options are set per volume; 'mortar volume set help' lists them",
    ),
    top_level("system::", "'mortar help' lists the commands"),
];

/// Returns an error that suggests an alternative if `arguments` use a GlusterFS command that
/// Mortar does not support, otherwise `None`.
pub fn explain_unsupported(arguments: &[String]) -> Option<Failure> {
    let words = positional_arguments(arguments);
    let (group, command) = match words[..] {
        [group, command, ..] if is_abbreviation(group, "volume", 1) => (Some("volume"), command),

        [command, ..] => (None, command),
        [] => return None,
    };
    let mut candidates = COMMANDS.iter().filter(|missing| {
        missing.group == group && is_abbreviation(command, missing.command, PREFIX_LEN_MIN)
    });
    let missing = candidates.next()?;
    let name = match missing.group {
        Some(group) => format!("{group} {}", missing.command),
        None => missing.command.to_owned(),
    };
    candidates.next().is_none().then(|| {
        Failure(format!(
            "Mortar has no command '{name}': {}",
            missing.alternative
        ))
    })
}

fn is_abbreviation(word: &str, of: &str, length_min: usize) -> bool {
    word == of || word.len() >= length_min && of.starts_with(word)
}

/// Returns the positional arguments, skipping long flags and their values.
fn positional_arguments(arguments: &[String]) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = arguments.iter();
    while let Some(word) = rest.next() {
        if FLAGS_WITH_VALUE.contains(&word.as_str()) {
            rest.next();
        } else if !word.starts_with("--") {
            words.push(word.as_str());
        }
    }
    words
}
