//! Lets a mount outlive its client process.
//!
//! The *worker* serves the mount. The *keeper* holds `/dev/fuse`, the shared memory and the worker's
//! executable. It uses no network, and never touches the mount. Each replaces the other when that dies.
//! Further keepers may stand by in other containers.

pub mod control;
mod crash_loop;
mod fallback;
pub(crate) mod log_relay;
pub(crate) mod memory;
mod process;
mod supervisor;
pub(crate) mod worker;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use mortar_proto::mount::Launch;
use rustix::io::{FdFlags, fcntl_setfd};

use memory::Memory;

/// Tells a new process its role and its descriptors.
const ROLE_VARIABLE: &str = "MORTAR_MOUNT_ROLE";
const KEEPER_NAME: &str = "mortar-keeper";

#[derive(Clone, Copy)]
enum Role {
    Keeper,
    /// The worker of this generation.
    Worker(u32),
    /// Exits with 0 if it could be the worker.
    Candidate,
}

/// What each process of a mount holds.
pub(crate) struct Estate {
    pub device: OwnedFd,
    pub memory: &'static Memory,
    pub launch: Launch,
    program: File,
}

/// Runs this process as a mount's worker (client), keeper (supervisor) or restart check, if another
/// process of the mount has started it in such a role, and returns the exit status. Returns `None`
/// if it was given no role.
pub fn run_role() -> Option<ExitCode> {
    let text = std::env::var(ROLE_VARIABLE).ok()?;
    let outcome = Estate::receive(&text).and_then(|(role, estate)| {
        let name = match role {
            Role::Worker(_) => &estate.launch.process_name,
            Role::Keeper | Role::Candidate => KEEPER_NAME.as_bytes(),
        };
        rustix::thread::set_name(&std::ffi::CString::new(name)?)?;
        match role {
            Role::Keeper => supervisor::run(estate),
            Role::Worker(generation) => worker::succeed(estate, generation),
            Role::Candidate => crate::mount::succession::check(&estate).map_err(io::Error::other),
        }
    });
    match &outcome {
        Err(error) if tracing::enabled!(tracing::Level::ERROR) => {
            tracing::error!("cannot continue the mount: {error}")
        }
        Err(error) => eprintln!("{error}"),
        Ok(()) => {}
    }
    log_relay::flush();
    Some(outcome.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// Opens the executable of this process, even if it has been replaced.
pub(crate) fn own_program() -> io::Result<File> {
    File::open("/proc/self/exe")
}

pub(crate) fn path_of(bytes: &[u8]) -> &Path {
    OsStr::from_bytes(bytes).as_ref()
}

impl Estate {
    fn new(device: OwnedFd, memory: OwnedFd, program: File) -> io::Result<Estate> {
        let memory = Memory::open(memory)?;
        let launch = memory.launch()?;
        if launch.pid_namespace != process::pid_namespace()? {
            return Err(io::Error::other(
                "the mount's client runs in another PID namespace",
            ));
        }
        Ok(Estate {
            device,
            memory,
            launch,
            program,
        })
    }

    fn receive(text: &str) -> io::Result<(Role, Estate)> {
        let invalid = || io::Error::other(format!("{ROLE_VARIABLE} is internal: unset it"));
        let [role, device, memory, program] = Vec::from_iter(text.split(' '))[..] else {
            return Err(invalid());
        };
        let role = match role {
            "keeper" => Role::Keeper,
            "candidate" => Role::Candidate,
            number => Role::Worker(number.parse().map_err(|_| invalid())?),
        };
        let take = |number: &str| {
            let number = number.parse().map_err(|_| invalid())?;
            // SAFETY: fcntl shows that the descriptor is open. It is inherited, so nothing else owns it.
            unsafe {
                (libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) == 0)
                    .then(|| OwnedFd::from_raw_fd(number))
                    .ok_or_else(invalid)
            }
        };
        Ok((
            role,
            Estate::new(take(device)?, take(memory)?, take(program)?.into())?,
        ))
    }

    /// Returns the command that runs the executable `program` in `role` for this mount. The command
    /// holds raw descriptors of `self` and `program`, so it must not outlive them.
    fn command(&self, role: Role, program: &File) -> Command {
        command_for(
            role,
            [
                self.device.as_raw_fd(),
                self.memory.as_raw_fd(),
                program.as_raw_fd(),
            ],
            &self.launch,
        )
    }

    /// Returns whether the mount is gone, or is meant to end.
    fn is_over(&self) -> bool {
        self.memory.is_ending() || crate::kernel::is_unmounted(&self.device)
    }
}

fn command_for(role: Role, descriptors: [i32; 3], launch: &Launch) -> Command {
    let [device, memory, program] = descriptors;
    let own_line = [KEEPER_NAME.into()];
    let (word, line) = match role {
        Role::Keeper => ("keeper".to_owned(), &own_line[..]),
        Role::Candidate => ("candidate".to_owned(), &own_line[..]),
        Role::Worker(generation) => (generation.to_string(), &launch.command_line[..]),
    };
    let (mut command, mut line) = (
        Command::new(format!("/proc/self/fd/{program}")),
        line.iter().map(|it| OsStr::from_bytes(it)),
    );
    command
        .arg0(line.next().unwrap_or_default())
        .args(line)
        .env_remove(fallback::VARIABLE)
        .env(ROLE_VARIABLE, format!("{word} {device} {memory} {program}"));
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    if launch.log_file.is_some() {
        command.stderr(Stdio::null());
    }
    let prepare = move || {
        // It fails if the process leads a session already.
        let _ = rustix::process::setsid();
        // SAFETY: the caller keeps the descriptors open.
        let all = unsafe { descriptors.map(|it| BorrowedFd::borrow_raw(it)) };
        Ok(all
            .iter()
            .try_for_each(|it| fcntl_setfd(it, FdFlags::empty()))?)
    };
    // SAFETY: `prepare` only makes system calls.
    unsafe { command.pre_exec(prepare) };
    command
}
