//! Commands and flags of GlusterFS that Mortar does not have, each with what to use instead.
//!
//! Asked only when clap has refused a command line, so no command of Mortar can be hidden by it.

use super::Failure;

/// Flags that take the next word as their value.
const FLAGS_WITH_VALUE: [&str; 5] = ["--mode", "--host", "--remote-host", "--socket", "--timeout"];
/// Fewer letters than this are no beginning of a command in [`COMMANDS`].
const BEGINNING_MIN: usize = 3;

struct Missing {
    group: Option<&'static str>,
    command: &'static str,
    instead: &'static str,
}

const fn volume(command: &'static str, instead: &'static str) -> Missing {
    Missing {
        group: Some("volume"),
        command,
        instead,
    }
}

const fn top(command: &'static str, instead: &'static str) -> Missing {
    Missing {
        group: None,
        command,
        instead,
    }
}

const COMMANDS: [Missing; 15] = [
    volume("top", "'mortar top NAME' shows what each client does"),
    volume(
        "quota",
        "the size of the bricks' file systems limits a volume; 'mortar volume status NAME detail' \
         shows it",
    ),
    volume(
        "inode-quota",
        "the inodes of the bricks' file systems limit a volume; 'mortar volume status NAME detail' \
         shows them",
    ),
    volume(
        "bitrot",
        "scrubs run by themselves, as often as the option features.scrub-freq says; 'mortar volume \
         heal NAME full' starts one now",
    ),
    volume(
        "clear-locks",
        "a lock goes when its program ends or its client is gone; 'mortar volume status NAME \
         clients' lists the clients",
    ),
    volume(
        "statedump",
        "'mortar volume status NAME detail', 'mortar registry status' and the logs show the state",
    ),
    volume(
        "log",
        "brickd and mounts open their log files anew on SIGHUP, which logrotate can send",
    ),
    volume(
        "barrier",
        "for a backup copy the files of a mount, or stop the volume and copy a brick",
    ),
    volume(
        "sync",
        "all peers share one registry, so there is nothing to synchronise; 'mortar registry \
         status' shows who lags",
    ),
    volume(
        "geo-replication",
        "to copy a volume to another site run rsync on a mount",
    ),
    top(
        "snapshot",
        "to keep an older state copy the files of a mount",
    ),
    top(
        "get-state",
        "'mortar --json volume info', 'mortar --json volume status' and 'mortar --json peer \
         status' print the state for programs",
    ),
    top(
        "nfs-ganesha",
        "share a mounted volume with the NFS server or Samba of the host",
    ),
    top(
        "global",
        "'mortar volume set help' lists the options, which are set for each volume",
    ),
    top("system::", "'mortar help' lists the commands"),
];

/// What to say of a command line that clap refused, if it is one of GlusterFS.
pub fn missing(arguments: &[String]) -> Option<Failure> {
    if arguments.iter().any(|word| word == "--xml") {
        return Some(Failure(
            "Mortar has no '--xml': '--json' prints one JSON object".to_owned(),
        ));
    }
    let words = commands_of(arguments);
    let (group, command) = match words[..] {
        [group, command, ..] if is_beginning(group, "volume", 1) => (Some("volume"), command),
        [command, ..] => (None, command),
        [] => return None,
    };
    let mut fitting = COMMANDS.iter().filter(|missing| {
        missing.group == group && is_beginning(command, missing.command, BEGINNING_MIN)
    });
    let missing = fitting.next()?;
    let name = match missing.group {
        Some(group) => format!("{group} {}", missing.command),
        None => missing.command.to_owned(),
    };
    fitting.next().is_none().then(|| {
        Failure(format!(
            "Mortar has no command '{name}': {}",
            missing.instead
        ))
    })
}

fn is_beginning(word: &str, of: &str, length_min: usize) -> bool {
    word == of || word.len() >= length_min && of.starts_with(word)
}

/// The words that are neither flags nor their values.
fn commands_of(arguments: &[String]) -> Vec<&str> {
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
