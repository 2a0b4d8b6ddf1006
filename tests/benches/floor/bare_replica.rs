//! Replicas that only make the system calls with which a brick changes its disk.

use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{
    AtFlags, Mode, OFlags, XattrFlags, fsetxattr, linkat, mkdirat, openat, renameat, symlinkat,
    unlinkat,
};
use tests::cluster::Cluster;

pub const BLOCK: [u8; 4096] = [7; 4096];

/// A change is this byte, an inode number or offset, and the block of a write. `Write` and `SetAttr`
/// apply to the newest file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Create,
    MkDir,
    Rename,
    Unlink,
    Write,
    SetAttr,
}

const CHANGES: [Change; 6] = [
    Change::Create,
    Change::MkDir,
    Change::Rename,
    Change::Unlink,
    Change::Write,
    Change::SetAttr,
];

/// Starts a backup and a primary, and returns a client's connection to the primary.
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
        std::thread::spawn(move || serve(&served, backup, &dir).expect("apply a change"));
        Ok(connection)
    };
    start("gfs02", "gfs01", None)
        .and_then(|it| start("gfs01", "client", Some(it)))
        .expect("start the replicas")
}

/// Like a primary, applies changes once the backup has them, and replies once it has applied them.
fn serve(mut connection: &TcpStream, mut backup: Option<TcpStream>, dir: &Path) -> io::Result<()> {
    fs::create_dir(dir.join("handle"))?;
    let (dir, mut input) = (File::open(dir)?, BufReader::new(connection));
    let (mut file, mut len, mut frame) = (dir.try_clone()?, [0; 4], Vec::new());
    while input.read_exact(&mut len).is_ok() {
        frame.resize(u32::from_le_bytes(len) as usize, 0);
        frame[..4].copy_from_slice(&len);
        input.read_exact(&mut frame[4..])?;
        match &mut backup {
            Some(backup) => backup
                .write_all(&frame)
                .and_then(|()| backup.read_exact(&mut [0]))?,
            None => connection.write_all(&[0])?,
        }
        let mut rest = &frame[4..];
        while let Some(([kind, number @ ..], after)) = rest.split_first_chunk::<9>() {
            let change = CHANGES[usize::from(*kind)];
            apply(change, u64::from_le_bytes(*number), &dir, &mut file)?;
            rest = &after[if change == Change::Write {
                BLOCK.len()
            } else {
                0
            }..];
        }
        backup
            .iter_mut()
            .try_for_each(|it| it.read_exact(&mut [0]))?;
        connection.write_all(&[0])?;
    }
    Ok(())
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
        Change::Write => file.write_all_at(&BLOCK, number)?,
        Change::SetAttr => fchown(&*file, Some(1), Some(1)).and_then(|()| set_attributes(file))?,
    }
    Ok(())
}
