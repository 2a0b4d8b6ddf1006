//! The commands that show the losses of a mount with `write-behind=full`: `mount.mortar
//! --acknowledge-loss DIR`, and the helper of umount(8).

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::restart::find_mount;
use super::{EXIT_FAILED, EXIT_USAGE, print_notice};
use crate::fs::{LOSS_XATTR, UNMOUNT_FLUSH_TIMEOUT};
use crate::mounts;
use crate::options::{MountOptions, WriteBehind};

/// The name under which umount(8) runs this program.
const UNMOUNT_HELPER: &str = "umount.mortar";
/// A client that needs this much longer than its own timeout is frozen.
const ANSWER_MARGIN: Duration = Duration::from_secs(1);
/// The maximum size of an extended attribute.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// Runs one of these commands, and returns its exit status. Returns `None` if `arguments` name none.
pub fn run_if_asked(arguments: &[OsString]) -> Option<ExitCode> {
    let (program, arguments) = arguments.split_first()?;
    if Path::new(program).file_name() == Some(UNMOUNT_HELPER.as_ref()) {
        return Some(unmount(arguments));
    }
    let (flags, targets): (Vec<_>, Vec<_>) =
        arguments.iter().partition(|it| *it == "--acknowledge-loss");
    flags.first()?;
    let mount = match targets[..] {
        [directory] => find_mount(directory.as_ref()).or_else(|error| {
            let around = std::fs::canonicalize(directory)
                .and_then(|it| mounts::containing(&it))
                .ok();
            around
                .filter(mounts::Mount::is_mortar)
                .ok_or(error.to_string())
        }),
        _ => Err("--acknowledge-loss takes one mount point".to_owned()),
    };
    let Ok(mount) = mount.inspect_err(|it| print_notice(it)) else {
        return Some(EXIT_USAGE.into());
    };
    let outcome = acknowledge(&mount.point).inspect_err(|it| print_notice(it));
    Some(outcome.map_or(EXIT_FAILED.into(), |()| ExitCode::SUCCESS))
}

/// Makes umount(8) run the helper for a new mount with `write-behind=full`. Without an entry in its
/// table `utab`, umount(8) sees only the type `fuse`. The mount must be served.
pub fn register_unmount_helper(options: &MountOptions) {
    let is_root = rustix::process::geteuid().is_root();
    if options.write_behind != WriteBehind::Full || options.namespace.is_some() || !is_root {
        return;
    }
    // A container may lack mount(8), and then lacks umount(8) too.
    let _ = Command::new("mount")
        .args(["--no-canonicalize", "--internal-only", "--fake"])
        .args(["-t", options.fs_type, "-o", "_netdev,helper=mortar"])
        .args([OsStr::new(&options.source), options.mount_point.as_os_str()])
        .stderr(Stdio::null())
        .status();
}

/// Waits until the mount on `point` has sent its changes, and returns the paths at which it has lost some.
fn losses_at(point: &Path) -> Result<String, Errno> {
    let (point, (sender, answer)) = (point.to_owned(), std::sync::mpsc::channel());
    let ask = move || {
        let mut value = vec![0; VALUE_BYTES_MAX];
        let len = rustix::fs::getxattr(&point, LOSS_XATTR, &mut value[..]);
        sender.send(len.map(|len| String::from_utf8_lossy(&value[..len]).into_owned()))
    };
    mortar_sys::spawn("losses", ask).map_err(|_| Errno::AGAIN)?;
    let answer = answer.recv_timeout(UNMOUNT_FLUSH_TIMEOUT + ANSWER_MARGIN);
    answer.unwrap_or(Err(Errno::TIMEDOUT))
}

fn describe(point: &Path, path: &str) -> String {
    format!(
        "the changes from '{}/{path}' on may be lost: repeat the work since the last fsync",
        point.display()
    )
}

fn acknowledge(point: &Path) -> Result<(), String> {
    let at = point.display();
    let explain = |error| match error {
        Errno::TIMEDOUT => {
            format!("{at} has changes that it cannot send: try again when the volume responds")
        }
        Errno::PERM => format!("the loss affects other users of {at}: run this as root"),
        Errno::NOTCONN => {
            format!("{at} has no client: mount it again, and repeat the work since the last fsync")
        }
        error => format!("cannot reach the client of {at}: {error}"),
    };
    let paths = losses_at(point).map_err(explain)?;
    if paths.is_empty() {
        println!("{at} has no loss to acknowledge");
        return Ok(());
    }
    rustix::fs::setxattr(point, LOSS_XATTR, paths.as_bytes(), XattrFlags::empty())
        .map_err(explain)?;
    paths
        .lines()
        .for_each(|it| println!("{}", describe(point, it)));
    Ok(())
}

/// Runs as `umount.mortar DIR [-flnrv] [-t TYPE] [-N NAMESPACE]`.
fn unmount(arguments: &[OsString]) -> ExitCode {
    let is_path = |it: &(&OsString, _)| !it.0.as_encoded_bytes().starts_with(b"-");
    let Some((directory, flags)) = arguments.split_first().filter(is_path) else {
        eprintln!("{UNMOUNT_HELPER}: umount(8) runs this helper: use 'umount DIR'");
        return EXIT_USAGE.into();
    };
    let point = Path::new(directory);
    let waits = !flags
        .iter()
        .any(|it| it == "-f" || it == "-l" || it == "-N");
    let problems = match waits.then(|| losses_at(point)) {
        Some(Ok(paths)) => paths.lines().map(|it| describe(point, it)).collect(),
        Some(Err(Errno::TIMEDOUT)) => vec![format!(
            "the volume on {} has not received all changes within {} s, so they may be lost: \
             mount it again, and check the work since the last fsync",
            point.display(),
            UNMOUNT_FLUSH_TIMEOUT.as_secs()
        )],
        // Another file system has no such attribute.
        Some(Err(Errno::NOTSUP | Errno::NODATA)) | None => Vec::new(),
        Some(Err(error)) => vec![format!(
            "the client of {} does not respond ({error}), so its last changes may be lost: repeat \
             the work since the last fsync",
            point.display()
        )],
    };
    let unmounted = Command::new("umount")
        .args(["--internal-only", "--no-canonicalize"])
        .args(flags)
        .arg(directory)
        .status();
    problems
        .iter()
        .for_each(|it| eprintln!("{UNMOUNT_HELPER}: {it}"));
    match unmounted.map(|it| it.code().and_then(|it| u8::try_from(it).ok())) {
        Ok(Some(0)) if problems.is_empty() => ExitCode::SUCCESS,
        Ok(Some(0) | None) => EXIT_FAILED.into(),
        Ok(Some(status)) => status.into(),
        Err(error) => {
            eprintln!("{UNMOUNT_HELPER}: cannot run umount: {error}; use 'umount -i'");
            EXIT_FAILED.into()
        }
    }
}
