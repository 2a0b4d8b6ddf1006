//! Accessors for operation results, and for the objects and directory entries in them.

use crate::data::{self, DirEntry, Object, result};

impl Object {
    /// Returns whether this is a directory.
    pub fn is_dir(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }

    /// Returns whether this is a regular file.
    pub fn is_file(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }

    /// Returns whether this is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFLNK
    }
}

impl DirEntry {
    /// Returns whether the entry names a directory.
    pub fn is_dir(&self) -> bool {
        self.r#type << 12 == libc::S_IFDIR
    }
}

impl data::Result {
    /// Returns whether all file sizes and offsets fit in an `off_t`, so that adding a length to one
    /// cannot overflow.
    pub fn has_valid_offsets(&self) -> bool {
        let (offset, listed) = match &self.ok {
            Some(result::Ok::Offset(offset)) => (*offset, &[][..]),
            Some(result::Ok::Readdir(page)) => (0, &page.entries[..]),
            _ => (0, &[][..]),
        };
        let objects = self
            .objects
            .iter()
            .chain(listed.iter().flat_map(|it| &it.object));
        objects
            .map(|it| it.size)
            .chain([offset])
            .all(|it| i64::try_from(it).is_ok())
    }

    /// Iterates mutably over all objects (inode attribute records) in this operation result,
    /// including those of readdir entries.
    pub fn objects_mut(&mut self) -> impl Iterator<Item = &mut Object> {
        let listed = match &mut self.ok {
            Some(result::Ok::Readdir(page)) => &mut page.entries[..],
            _ => &mut [],
        };
        let listed = listed.iter_mut().filter_map(|it| it.object.as_mut());
        self.objects.iter_mut().chain(listed)
    }
}
