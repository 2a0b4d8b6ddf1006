//! `mount.mortar --restart DIR|--all`: moves live mounts to this executable.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use super::{EXIT_FAILED, EXIT_USAGE, print_notice};
use crate::keeper::{control, own_program};
use crate::mounts::{self, Mount};

/// Maximum number of mounts that restart at once.
const PARALLEL_MAX: usize = 16;
/// A keeper may be just starting.
const CONNECT_ATTEMPTS_MAX: u32 = 20;
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);
const WITHOUT_KEEPER: &str = "Its client may use fuse-loop=fuser, \
    or belong to a container or another user. To upgrade it, unmount it and mount it again";

/// Handles `--restart`: restarts the client processes of the selected mounts, and returns the exit
/// status. Returns `None` if `arguments` lack that flag.
pub fn run_if_asked(arguments: &[OsString]) -> Option<ExitCode> {
    let (flags, targets): (Vec<_>, Vec<_>) =
        arguments.iter().skip(1).partition(|it| *it == "--restart");
    flags.first()?;
    let selected = match targets[..] {
        [help] if help == "--help" || help == "-h" => {
            return Some(super::main_from(["mount.mortar".into(), help.clone()]));
        }
        [all] if all == "--all" => {
            mounts::all().map(|it| it.into_iter().filter(Mount::is_mortar).collect())
        }
        [directory] => own_mount_on(directory.as_ref()).map(|it| vec![it]),
        _ => Err(io::Error::other(
            "--restart takes one mount point, or --all",
        )),
    };
    let Ok(selected) = selected.inspect_err(|it| print_notice(&it.to_string())) else {
        return Some(EXIT_USAGE.into());
    };
    // Bind mounts share the client of the oldest mount.
    let selected = Vec::from_iter(
        BTreeMap::from_iter(selected.iter().rev().map(|it| (&it.device, it))).into_values(),
    );
    let outcomes = selected.chunks(PARALLEL_MAX).flat_map(|some| {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(some.iter().map(|it| scope.spawn(|| restart(it))));
            Vec::from_iter(
                threads
                    .into_iter()
                    .map(|it| it.join().is_ok_and(|it| it.is_ok())),
            )
        })
    });
    Some(match outcomes.filter(|is_ok| !is_ok).count() {
        0 => ExitCode::SUCCESS,
        _ => EXIT_FAILED.into(),
    })
}

/// Returns the Mortar mount on `directory`.
pub(super) fn find_mount(directory: &Path) -> io::Result<Mount> {
    let at = |point: std::path::PathBuf| mounts::at(&point).ok()?.filter(Mount::is_mortar);
    // Resolving the last component would block while the volume is down.
    let found = mounts::canonical_mount_point(directory)
        .and_then(at)
        .or_else(|| at(directory.canonicalize().ok()?));
    found.ok_or_else(|| {
        io::Error::other(format!(
            "no Mortar volume is mounted on {}: see 'findmnt -t fuse.mortar'",
            directory.display()
        ))
    })
}

fn own_mount_on(directory: &Path) -> io::Result<Mount> {
    let mount = find_mount(directory)?;
    let own = format!("user_id={}", rustix::process::geteuid().as_raw());
    match mount.options.contains(&own) {
        true => Ok(mount),
        false => Err(io::Error::other(format!(
            "another user has mounted {}: run this as that user",
            directory.display()
        ))),
    }
}

fn restart(mount: &Mount) -> io::Result<()> {
    let (at, release) = (mount.point.display(), env!("CARGO_PKG_VERSION"));
    for _ in 0..CONNECT_ATTEMPTS_MAX {
        for socket in control::sockets(&control::directory(), Some(&mount.device)) {
            match own_program().and_then(|it| control::restart(&socket, &it)) {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::ConnectionRefused | ErrorKind::NotFound
                    ) => {}
                outcome => {
                    return outcome
                        .inspect(|()| print_notice(&format!("{at} now runs release {release}")))
                        .inspect_err(|why| print_notice(&format!("cannot restart {at}: {why}")));
                }
            }
        }
        mortar_sys::sleep(CONNECT_INTERVAL);
    }
    // A frozen client would block the probe.
    let (point, (sender, answer)) = (mount.point.clone(), std::sync::mpsc::channel());
    mortar_sys::spawn("probe", move || sender.send(mounts::is_dead(&point)))?;
    if answer.recv_timeout(CONNECT_INTERVAL * CONNECT_ATTEMPTS_MAX) == Ok(true) {
        print_notice(&format!("{at} has no client: mount it again"));
        return Err(ErrorKind::NotConnected.into());
    }
    print_notice(&format!(
        "{at} is left alone: it has no keeper in {}. {WITHOUT_KEEPER}",
        control::directory().display()
    ));
    Ok(())
}
