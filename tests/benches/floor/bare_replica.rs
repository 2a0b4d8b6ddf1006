//! Replicas that only make the system calls that a brick cannot do without: they look up the name, change
//! the disk, record the change's number, and read the attributes for the reply.

use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{
    AtFlags, Mode, OFlags, XattrFlags, fsetxattr, linkat, mkdirat, openat, renameat, statat,
    symlinkat, unlinkat,
};
use tests::cluster::Cluster;

use crate::role::Role;

pub const BLOCK: [u8; 4096] = [7; 4096];

/// A change is this byte, an inode number or offset, and the block of a write. The last three
/// apply to the newest file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Create,
    MkDir,
    Rename,
    Unlink,
    Write,
    SetAttr,
    Fsync,
}

const CHANGES: [Change; 7] = [
    Change::Create,
    Change::MkDir,
    Change::Rename,
    Change::Unlink,
    Change::Write,
    Change::SetAttr,
    Change::Fsync,
];

/// Starts a backup and a primary, and returns a client's connection to the primary. Both exit when
/// it is closed.
pub fn start_pair(cluster: &Cluster, name: &str) -> TcpStream {
    let start = |server: &str, client: &str, backup: Option<TcpStream>| -> io::Result<TcpStream> {
        let host = cluster.host(server);
        let listener = host.in_network(|| TcpListener::bind((host.address, 0)))?;
        let connection = cluster
            .host(client)
            .in_network(|| TcpStream::connect(listener.local_addr()?))?;
        let (served, dir) = (
            listener.accept()?.0,
            cluster.scratch_dir(&format!("{server}-{name}")),
        );
        [&connection, &served]
            .iter()
            .try_for_each(|it| it.set_nodelay(true))?;
        match backup {
            Some(backup) => Role::Primary
                .command(&dir, served)?
                .stdout(OwnedFd::from(backup))
                .spawn()?,
            None => Role::Backup.command(&dir, served)?.spawn()?,
        };
        Ok(connection)
    };
    start("gfs02", "gfs01", None)
        .and_then(|it| start("gfs01", "client", Some(it)))
        .expect("start the replicas")
}

/// Like a primary, applies changes once the backup has them, and replies once it has applied them.
pub fn serve(
    mut connection: &TcpStream,
    mut backup: Option<TcpStream>,
    dir: &Path,
) -> io::Result<()> {
    fs::create_dir(dir.join("handle"))?;
    let applied = File::create(dir.join("applied"))?;
    let (dir, mut input) = (File::open(dir)?, BufReader::new(connection));
    let (mut file, mut len, mut frame) = (dir.try_clone()?, [0; 4], Vec::new());
    while input.read_exact(&mut len).is_ok() {
        frame.resize(u32::from_le_bytes(len) as usize, 0);
        frame[..4].copy_from_slice(&len);
        input.read_exact(&mut frame[4..])?;
        match &mut backup {
            Some(backup) => {
                changes(&frame).for_each(|(change, number)| look_up(change, number, &dir));
                backup.write_all(&frame)?;
                backup.read_exact(&mut [0])?;
            }
            None => connection.write_all(&[0])?,
        }
        changes(&frame).try_for_each(|(change, number)| apply(change, number, &dir, &mut file))?;
        applied.write_all_at(&BLOCK[..16], 0)?;
        if let Some(backup) = &mut backup {
            dir.metadata().and(file.metadata())?;
            backup.read_exact(&mut [0])?;
        }
        connection.write_all(&[0])?;
    }
    Ok(())
}

fn changes(frame: &[u8]) -> impl Iterator<Item = (Change, u64)> {
    let mut rest = &frame[4..];
    std::iter::from_fn(move || {
        let ([kind, number @ ..], after) = rest.split_first_chunk::<9>()?;
        let change = CHANGES[usize::from(*kind)];
        rest = &after[usize::from(change == Change::Write) * BLOCK.len()..];
        Some((change, u64::from_le_bytes(*number)))
    })
}

/// A primary must know the outcome of a change before it replicates it.
fn look_up(change: Change, number: u64, dir: &File) {
    let suffixes: &[&str] = match change {
        Change::Create | Change::MkDir => &[""],
        Change::Rename => &["", ".new"],
        Change::Unlink => &[".new"],
        Change::Write | Change::SetAttr | Change::Fsync => &[],
    };
    for suffix in suffixes {
        let _ = statat(dir, format!("{number}{suffix}"), AtFlags::empty());
    }
}

fn apply(change: Change, number: u64, dir: &File, file: &mut File) -> io::Result<()> {
    let [name, renamed, handle] = [
        format!("{number}"),
        format!("{number}.new"),
        format!("handle/{number:036}"),
    ];
    let set_attributes = |file: &File| {
        file.set_permissions(Permissions::from_mode(0o755))?;
        file.set_modified(UNIX_EPOCH)
    };
    let init = |path: &str, flags| -> io::Result<File> {
        let file = File::from(openat(dir, path, flags, Mode::RWXU)?);
        fsetxattr(&file, "trusted.mortar", &BLOCK[..48], XattrFlags::empty())?;
        set_attributes(&file).map(|()| file)
    };
    match change {
        Change::Create => {
            *file = init(&handle, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
            linkat(dir, &handle, dir, &name, AtFlags::empty())?;
        }
        Change::MkDir => {
            mkdirat(dir, "handle/staged", Mode::RWXU)?;
            init("handle/staged", OFlags::DIRECTORY)?;
            symlinkat(&name, dir, &handle)?;
            renameat(dir, "handle/staged", dir, &name)?;
        }
        Change::Rename => renameat(dir, &name, dir, &renamed)?,
        Change::Unlink => [renamed, handle]
            .iter()
            .try_for_each(|it| unlinkat(dir, it, AtFlags::empty()))?,
        Change::Fsync => file.sync_all()?,
        Change::Write => file.write_all_at(&BLOCK, number)?,
        Change::SetAttr => fchown(&*file, Some(1), Some(1)).and_then(|()| set_attributes(file))?,
    }
    Ok(())
}
