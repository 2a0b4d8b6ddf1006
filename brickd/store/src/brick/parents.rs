//! Follows directory entries upwards, for a client that has a directory but not its path.

use std::os::fd::AsFd;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::link_dir::LinkDir;
use rustix::fs::Mode;
use rustix::io::Errno;

use super::disk_format::HandleName;
use super::durable::OPEN_DIR;
use super::handle::each_entry;
use super::open_brick::OpenBrick;
use super::read::gfid_of_name;
use super::recover::names_in;

impl OpenBrick {
    /// Returns the name of the directory `gfid` in its parent on this brick.
    pub fn name_of_dir(&self, gfid: Gfid) -> Result<Bytes, Errno> {
        Ok(Bytes::copy_from_slice(self.locate_dir(gfid)?.name.bytes()))
    }

    /// Returns the directory in which clients see `pointer`, a directory entry for an object in
    /// another replica set. `hint` affects only the search order: the directories that
    /// `LinkDir::for_entry_of` maps to `hint` are searched first. Fails with ENOENT if the entry is
    /// not on this brick, or is renamed during the search.
    pub fn directory_of_pointer(&self, pointer: Gfid, hint: LinkDir) -> Result<Gfid, Errno> {
        let ino = self.stat_handle(&HandleName::of(pointer))?.st_ino;
        let (_, pointers) = self.dir(Gfid::POINTERS)?;
        // Each pointer directory is named after the directory that clients see.
        let names = names_in(&pointers)?.into_iter();
        let mut candidates: Vec<_> = names
            .filter_map(|it| Some((gfid_of_name(&it)?, it)))
            .collect();
        candidates.sort_by_cached_key(|it| LinkDir::for_entry_of(it.0) != hint);
        for (directory, name) in candidates {
            let searched = rustix::fs::openat(pointers.as_fd(), &*name, OPEN_DIR, Mode::empty())
                .and_then(|dir| {
                    each_entry(&dir, &mut |_, entry| match entry.ino() == ino {
                        true => Err(Errno::EXIST),
                        false => Ok(()),
                    })
                });
            match searched {
                Err(Errno::EXIST) => return Ok(directory),
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Errno::NOENT)
    }
}
