//! Accessors for operation results.

use crate::data::{self, Object, result};

impl data::Result {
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
