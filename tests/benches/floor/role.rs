//! Runs each part of the floor in a process of its own, like the parts of Mortar.

use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::Command;

use mortar_proto::UPDATE_EXTENTS_MAX;

use crate::bare_fs::BareFs;
use crate::bare_replica::serve;

#[derive(Clone, Copy, Debug)]
pub enum Role {
    Client,
    BufferingClient,
    /// Its standard output is the connection to the backup.
    Primary,
    Backup,
}

impl Role {
    /// Returns the command that plays this role in `dir`.
    pub fn command(self, dir: &Path, connection: TcpStream) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg(format!("{self:?}"))
            .arg(dir)
            .stdin(OwnedFd::from(connection));
        Ok(command)
    }

    pub fn from_argument(argument: &str) -> Option<Role> {
        [
            Role::Client,
            Role::BufferingClient,
            Role::Primary,
            Role::Backup,
        ]
        .into_iter()
        .find(|it| format!("{it:?}") == argument)
    }

    pub fn run(self, dir: &Path) -> io::Result<()> {
        let socket = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(TcpStream::from);
        let connection = socket(io::stdin().as_fd())?;
        let mut config = fuser::Config::default();
        config.mount_options = vec![fuser::MountOption::DefaultPermissions];
        let mount = |bare| fuser::spawn_mount(bare, dir, &config)?.join();
        match self {
            Role::Client => mount(BareFs::new(connection, 1)),
            Role::BufferingClient => mount(BareFs::new(connection, UPDATE_EXTENTS_MAX)),
            Role::Primary => serve(&connection, Some(socket(io::stdout().as_fd())?), dir),
            Role::Backup => serve(&connection, None, dir),
        }
    }
}
