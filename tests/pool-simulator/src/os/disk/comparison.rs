//! Tests the simulated disk: random system calls must have the same results on it as on real ext4, and a
//! power loss must keep what was synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, RenameFlags, SeekFrom, XattrFlags};

use super::{Disk, Disks, Format, ext4};
use crate::os::Host;
use crate::random::Random;
use crate::workload::content;

/// Exists on every machine, and is hidden below a tmpfs here.
const REAL_TOP: &str = "/mnt";
const CALLS: usize = 4_000;
const POWER_LOSSES: usize = 300;
const BLOCK: usize = 4_096;
const XATTRS: [&str; 6] = [
    "user.a",
    "trusted.b",
    "system.posix_acl_access",
    "system.posix_acl_default",
    "security.capability",
    "other.c",
];

/// Runs in a process of its own, and panics at the first difference.
pub fn run(random: &mut Random) {
    let (real, disk) = (Path::new(REAL_TOP).join("disk"), Disk(Host(0)));
    ext4::isolate(REAL_TOP);
    fs::create_dir(&real).unwrap();
    ext4::format(&real);
    super::start(Disks::Simulated(&[Format::Ext4]), random.fork());
    disk.format();
    let tops = [real.join("top"), disk.path().join("top")];
    tops.iter().for_each(|it| fs::create_dir(it).unwrap());
    for number in 0..CALLS {
        let generator = random.fork();
        let [real, simulated] = tops.each_ref().map(|top| {
            let mut description = String::new();
            let result = call(top, &mut generator.clone(), &mut description);
            (
                description,
                result.map_err(|it| it.raw_os_error()),
                describe(top),
            )
        });
        let lines = BTreeSet::from_iter(simulated.2)
            .symmetric_difference(&BTreeSet::from_iter(real.2))
            .cloned()
            .collect::<Vec<_>>();
        assert_eq!(
            (simulated.1, lines),
            (real.1, Vec::new()),
            "call {number}: {}",
            real.0
        );
    }
    check_power_losses(disk, random);
}

fn acl(random: &mut Random) -> Vec<u8> {
    let tags = random.pick(&[&[1u16, 4, 32][..], &[1, 2, 4, 16, 32], &[1, 4, 16, 32]]);
    let mut value = 2u32.to_le_bytes().to_vec();
    for tag in tags {
        value.extend(tag.to_le_bytes());
        value.extend((random.below(8) as u16).to_le_bytes());
        value.extend(if *tag == 2 { 7 } else { u32::MAX }.to_le_bytes());
    }
    value
}

fn xattr_value(name: &str, random: &mut Random) -> Vec<u8> {
    match name {
        "security.capability" => [0x0200_0000u32, 1, 0, 0, 0].map(u32::to_le_bytes).concat(),
        _ if name.starts_with("system.") => acl(random),
        _ => content(random.next(), random.pick(&[0, 10, 1_500, 5_000, 70_000])),
    }
}

/// Makes one random call below `top`.
fn call(top: &Path, random: &mut Random, description: &mut String) -> io::Result<u64> {
    let names = [(); 2].map(|()| {
        let depth = random.pick(&[1, 1, 1, 2, 2, 3]);
        Vec::from_iter((0..depth).map(|_| random.pick(&["a", "b", "c", "d"]))).join("/")
    });
    let [path, other] = names.each_ref().map(|it| top.join(it));
    let [offset, len] =
        [(); 2].map(|()| random.within(0..5) * BLOCK as u64 + random.pick(&[0, 0, 100]));
    let (kind, mode, xattr) = (
        random.below(20),
        random.below(0o10_000) as u32 & !libc::S_ISVTX,
        random.pick(&XATTRS),
    );
    *description = format!("kind {kind} on {names:?} with {offset}, {len}, {mode:o} and {xattr}");
    let open = |flags: i32| {
        let flags = rustix::fs::OFlags::from_bits_retain(
            (flags | libc::O_NONBLOCK | libc::O_NOFOLLOW) as u32,
        );
        rustix::fs::open(&path, flags, Mode::from_raw_mode(mode)).map(File::from)
    };
    let file = || open(libc::O_WRONLY);
    match kind {
        0 | 1 => drop(open(
            libc::O_WRONLY | libc::O_CREAT | random.pick(&[0, libc::O_EXCL, libc::O_TRUNC]),
        )?),
        2 => rustix::fs::mkdir(&path, Mode::from_raw_mode(mode))?,
        3 => std::os::unix::fs::symlink(
            random.pick(&["a".to_owned(), "x".repeat(200), "x".repeat(4_096)]),
            &path,
        )?,
        4 => rustix::fs::mknodat(CWD, &path, FileType::Socket, Mode::from_raw_mode(mode), 0)?,
        5 => fs::hard_link(&path, &other)?,
        6 | 7 => fs::remove_file(&path)?,
        8 => fs::remove_dir(&path)?,
        9 => {
            let flags = [
                RenameFlags::empty(),
                RenameFlags::NOREPLACE,
                RenameFlags::EXCHANGE,
            ];
            rustix::fs::renameat_with(CWD, &path, CWD, &other, random.pick(&flags))?;
        }
        10 | 11 => file()?.write_all_at(&content(random.next(), len as usize), offset)?,
        12 => file()?.set_len(offset)?,
        13 => {
            // Kernels differ in whether a hole beyond the end counts as a write.
            let _ = rustix::fs::lremovexattr(&path, "security.capability");
            let keep = FallocateFlags::KEEP_SIZE;
            let modes = [
                FallocateFlags::empty(),
                keep,
                keep | FallocateFlags::PUNCH_HOLE,
                FallocateFlags::ZERO_RANGE,
            ];
            rustix::fs::fallocate(file()?, random.pick(&modes), offset, len)?;
        }
        14 => fs::set_permissions(&path, fs::Permissions::from_mode(mode))?,
        15 => std::os::unix::fs::lchown(&path, random.pick(&[None, Some(5)]), Some(mode % 3))?,
        16 | 17 => {
            let flags =
                random.pick(&[XattrFlags::empty(), XattrFlags::CREATE, XattrFlags::REPLACE]);
            rustix::fs::lsetxattr(&path, xattr, &xattr_value(xattr, random), flags)?;
        }
        18 => rustix::fs::lremovexattr(&path, xattr)?,
        _ => {
            let file = file()?;
            // ext4 counts a preallocated block as data while it is cached.
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            let whence = random.pick(&[SeekFrom::Data(offset), SeekFrom::Hole(offset)]);
            return Ok(rustix::fs::seek(&file, whence)?);
        }
    }
    Ok(0)
}

/// Returns one line for `path`, and one for each file below it.
fn describe(path: &Path) -> Vec<String> {
    let it = path.symlink_metadata().unwrap();
    let xattrs = XATTRS.map(|name| {
        let mut value = [0; 2_048];
        let len = rustix::fs::lgetxattr(path, name, &mut value[..]);
        len.map(|len| checksum(&value[..len]))
            .map_err(|it| it.raw_os_error())
    });
    let data = it
        .is_file()
        .then(|| (it.len(), checksum(&fs::read(path).unwrap())));
    let name = PathBuf::from_iter(path.iter().skip_while(|it| *it != "top"));
    let target = path.read_link().ok().map(|it| it.as_os_str().len());
    let numbers = (it.mode(), it.nlink(), it.uid(), it.gid());
    let mut lines = vec![format!(
        "{name:?} {numbers:?} {data:?} {target:?} {xattrs:?}"
    )];
    if it.is_dir() {
        let below = BTreeSet::from_iter(fs::read_dir(path).unwrap().map(|it| it.unwrap().path()));
        lines.extend(below.iter().flat_map(|it| describe(it)));
    }
    lines
}

fn checksum(bytes: &[u8]) -> u16 {
    use std::hash::{DefaultHasher, Hasher};
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish() as u16
}

/// Replaces a file without syncing the directory, and overwrites and extends another without syncing it.
fn check_power_losses(disk: Disk, random: &mut Random) {
    let [name, temporary, data] = ["name", "temporary", "data"].map(|it| disk.path().join(it));
    let mut outcomes = BTreeMap::new();
    for _ in 0..POWER_LOSSES {
        let _ = fs::remove_file(&temporary);
        fs::write(&name, "old").unwrap();
        fs::write(&data, [1; BLOCK]).unwrap();
        disk.sync();
        fs::write(&temporary, "new").unwrap();
        let is_synced = random.percent(50);
        if is_synced {
            File::open(&temporary).unwrap().sync_all().unwrap();
        }
        fs::rename(&temporary, &name).unwrap();
        let file = File::options().write(true).open(&data).unwrap();
        file.write_all_at(&[2; 2 * BLOCK], 0).unwrap();
        drop(file);
        disk.lose_power();
        let text = fs::read_to_string(&name).unwrap();
        assert!(!is_synced || !text.is_empty(), "synced data is lost");
        let blocks = Vec::from_iter(fs::read(&data).unwrap().into_iter().step_by(BLOCK));
        outcomes
            .entry(text)
            .or_insert_with(BTreeSet::new)
            .insert(blocks);
    }
    let any = BTreeSet::from([vec![1], vec![2], vec![1, 2], vec![2, 2]]);
    let overwritten = BTreeSet::from([vec![1], vec![2]]);
    assert_eq!(Vec::from_iter(outcomes.keys()), ["", "new", "old"]);
    assert_eq!((&outcomes["new"], &outcomes["old"]), (&any, &overwritten));
}
