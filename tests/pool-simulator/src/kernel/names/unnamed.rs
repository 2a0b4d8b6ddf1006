//! Files without a name: open(2) with `O_TMPFILE`, and linkat(2) of a descriptor.

use fuse_client::fs::{KillSetId, OpenArgs};
use fuse_client::kernel::{Operation, Reply};

use super::Walk;
use crate::kernel::{App, Failed, File};
use crate::os::scheduler::now;

impl App {
    /// Creates a file without a name in the directory `path`.
    pub fn open_unnamed(&self, path: &str) -> Result<File, Failed> {
        let (flags, since) = (libc::O_RDWR, now());
        self.with_paths(format!("open {path} O_TMPFILE"), |walk| {
            let dir = self.resolve(path, walk)?;
            self.check_permission(&dir)?;
            let op = Operation::TmpFile {
                mode: libc::S_IFREG | 0o644,
                how: OpenArgs {
                    flags,
                    kill: KillSetId::No,
                },
            };
            let reply = self.request(dir.node, op)?;
            let Reply::Created { entry, .. } = &reply else {
                panic!("TMPFILE returned {reply:?}");
            };
            let inode = dir.enter(entry, None);
            Ok(File::new(self, inode, (path, flags, since), &reply))
        })
    }
}

impl File {
    /// Gives the open file the name `path`.
    pub fn link(&self, path: &str) -> Result<(), Failed> {
        self.syscall(&format!("linkat {path}"), |inode| {
            let of = inode.node;
            self.app
                .add_name(path, Walk::Revalidate, |name| Operation::Link { of, name })?;
            inode.modify(|_| {});
            Ok(())
        })
    }
}
