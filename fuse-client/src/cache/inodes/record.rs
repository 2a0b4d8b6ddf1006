//! The 32 bytes of an inode that outlive this process.
//!
//! | word | content |
//! |---|---|
//! | 0 | lookup count (32 bits), unlinked, directory, digest of the permissions that the kernel has (22 bits) |
//! | 1, 2 | gfid |
//! | 3 | the size that the kernel has (48 bits), home (16 bits) |
//!
//! A lookup is counted before its reply, and a FORGET is never replayed. So the count is never too
//! low.

use std::sync::atomic::Ordering;

use mortar_common::Gfid;
use mortar_proto::data::Object;

use super::pages::Reported;
use super::{Inode, Inodes, UNKNOWN};
use crate::cache::{Attrs, NodeId};

const UNLINKED: u64 = 1 << 32;
const DIRECTORY: u64 = 1 << 33;
const DIGEST_SHIFT: u32 = 34;
const DIGEST_BITS: u32 = 22;
const HOME_SHIFT: u32 = 48;
const SIZE_MAX: u64 = (1 << HOME_SHIFT) - 1;

/// Returns a short multiplicative hash of an inode's `permissions`, or 0 if they are unknown.
fn digest(permissions: Option<[u32; 3]>) -> u64 {
    let mix =
        |sum: u64, it| (sum.rotate_left(32) ^ u64::from(it)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    permissions.into_iter().flatten().fold(0, mix) >> (u64::BITS - DIGEST_BITS)
}

impl Inodes {
    pub(super) fn save(&self, inode: &mut Inode) {
        let known = inode
            .cached
            .as_ref()
            .and_then(|it| Some((it.attrs.file_type(), it.reported?)));
        let (mut first, size) = match known {
            Some((kind, it)) => (
                digest(it.permissions) << DIGEST_SHIFT
                    | if kind == libc::S_IFDIR { DIRECTORY } else { 0 },
                it.size.min(SIZE_MAX),
            ),
            None => {
                let old = self.store.raw(inode.slot);
                (old[0] & !(DIRECTORY - 1), old[3] & SIZE_MAX)
            }
        };
        first |= u64::from(inode.lookups) | if inode.unlinked_locally { UNLINKED } else { 0 };
        let home = u64::from(u16::try_from(inode.home).unwrap_or(0));
        self.store.set_raw(
            &mut inode.slot,
            [
                first,
                inode.gfid_hi,
                inode.gfid_lo,
                size | home << HOME_SHIFT,
            ],
        );
    }

    pub(super) fn inherit(&self) {
        for (slot, [first, hi, lo, last]) in self.store.inherit_raw() {
            let gfid = Gfid { hi, lo };
            let inode = Inode {
                slot,
                is_inherited: true,
                unlinked_locally: first & UNLINKED != 0,
                home: (last >> HOME_SHIFT) as u32,
                pages_counter: UNKNOWN,
                acl_counter: UNKNOWN,
                ..Inode::new(gfid, first as u32)
            };
            if inode.home != 0 {
                self.has_homes.store(true, Ordering::SeqCst);
            }
            let node = self.node(gfid);
            if self.shard(node).insert(node, inode).is_none() {
                self.count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Reconstructs which size and permissions of `inode` the previous client process of this mount
    /// last reported to the kernel. `attrs` are the inode's current attributes. The permissions
    /// count as unknown if they have changed since.
    pub(super) fn inherited_report(&self, inode: &Inode, attrs: &Attrs) -> Reported {
        let [first, .., last] = self.store.raw(inode.slot);
        let mut report = Reported::after(None, attrs);
        (report.size, report.settled_size) = (last & SIZE_MAX, 0);
        report
            .permissions
            .take_if(|it| digest(Some(*it)) != first >> DIGEST_SHIFT);
        report
    }

    /// Returns the gfid of `node` if the inode was inherited from the previous client process of
    /// this mount, and this process has not had its attributes yet. Otherwise returns `None`.
    pub fn inherited_gfid(&self, node: NodeId) -> Option<Gfid> {
        self.shard(node)
            .get(&node)
            .filter(|it| it.is_inherited)
            .map(Inode::gfid)
    }

    /// Returns the cached attributes of `node`, even if they have expired. For a directory whose
    /// attributes were lost in a restart of the client, returns placeholder attributes. Returns
    /// `None` for any other inode without cached attributes.
    pub fn last_dir_attrs(&self, node: NodeId) -> Option<Attrs> {
        self.last_attrs(node).or_else(|| {
            let is_directory =
                |it: &&Inode| it.is_inherited && self.store.raw(it.slot)[0] & DIRECTORY != 0;
            let gfid = Some(self.shard(node).get(&node).filter(is_directory)?.gfid());
            Some(
                Attrs::from_object(&Object {
                    gfid,
                    mode: libc::S_IFDIR | 0o700,
                    nlink: 2,
                    ..Object::default()
                })?
                .1,
            )
        })
    }
}
