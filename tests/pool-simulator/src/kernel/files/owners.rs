//! Changes of a file's owner.

use fuse_client::fs::{AttrChange, KillSetId};

use super::{Failed, File};

impl File {
    pub fn set_group(&self, gid: u32) -> Result<(), Failed> {
        let change = AttrChange {
            gid: Some(gid),
            kill: KillSetId::No,
            ..AttrChange::default()
        };
        self.set_attributes("fchown", change)
    }
}
