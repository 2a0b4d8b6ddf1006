//! Commands that need no admin connection: mounting, running brickd, completions and manual pages.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use clap_complete::Shell as Generator;

use super::grammar::{Cli, Mount, Shell};
use super::{Failure, Report};
use brickd::daemon::Config;
use fuse_client::options::CommandLine;

/// The mount helper that `mount -t mortar` runs.
const HELPER: &str = "mount.mortar";
/// The mount helper that `mount -o remount` runs.
const REMOUNT_HELPER: &str = "mount.fuse.mortar";

/// Returns whether this program was invoked as a mount(8) helper, through a link named
/// `mount.mortar` or `mount.fuse.mortar`, or GlusterFS's names for them, or as that of umount(8).
pub fn is_mount_helper() -> bool {
    [
        HELPER,
        REMOUNT_HELPER,
        "umount.mortar",
        "mount.glusterfs",
        "mount.fuse.glusterfs",
    ]
    .into_iter()
    .any(crate::gluster::is_called)
}

/// Mounts a volume by running the `mount.mortar` entry point in this process, and returns its exit
/// status. May fork, so call it before any thread starts.
pub fn mount(mount: &Mount, key_dir: &Path) -> ExitCode {
    let mut arguments: Vec<OsString> = vec![HELPER.into()];
    arguments.push(mount.source.clone().into());
    arguments.push(mount.mount_point.clone().into());
    arguments.push(format!("-okey-dir={}", key_dir.display()).into());
    if !mount.options.is_empty() {
        arguments.push("-o".into());
        arguments.push(mount.options.join(",").into());
    }
    fuse_client::mount::main_from(arguments)
}

/// Runs brickd in this process with the command-line `options`. Returns when
/// brickd shuts down.
pub fn daemon(options: Vec<std::ffi::OsString>) -> Result<Report, Failure> {
    let named = std::iter::once("brickd".into()).chain(options);
    let config = Config::try_parse_from(named).map_err(|error| Failure(error.to_string()))?;
    brickd::daemon::run(&config).map_err(|error| Failure(format!("brickd: {error}")))?;
    Ok(Report::message(""))
}

/// Generates the `mortar` completion script for `shell`.
pub fn completions(shell: Shell) -> Report {
    let generator = match shell {
        Shell::Bash => Generator::Bash,
        Shell::Zsh => Generator::Zsh,
        Shell::Fish => Generator::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(generator, &mut Cli::command(), "mortar", &mut script);
    Report::message(String::from_utf8_lossy(&script).into_owned())
}

/// Writes the manual pages into `dir`, creating it if missing: `mortar.1`, one page per subcommand,
/// `brickd.8` and `mount.mortar.8`.
pub fn man(dir: &Path) -> Result<Report, Failure> {
    let failed = |error: std::io::Error| {
        Failure(format!(
            "man: failed: cannot write to {}: {error}",
            dir.display()
        ))
    };
    std::fs::create_dir_all(dir).map_err(failed)?;
    clap_mangen::generate_to(Cli::with_examples(), dir).map_err(failed)?;
    for command in [Config::command(), CommandLine::command()] {
        let file = dir.join(format!("{}.8", command.get_name()));
        let page = clap_mangen::Man::new(command).section("8");
        let mut text = Vec::new();
        { page }.render(&mut text).map_err(failed)?;
        std::fs::write(file, text).map_err(failed)?;
    }
    Ok(Report::message(format!(
        "man: success: pages written to {}",
        dir.display()
    )))
}
