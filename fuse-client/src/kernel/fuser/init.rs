//! FUSE_INIT negotiation for the fuser loop; see `own/init.rs` for the other loop.

use fuser::{InitFlags, KernelConfig};

use crate::kernel::{MAX_BACKGROUND, MAX_WRITE_BYTES};
use crate::options::ListingAttributes;

/// Requests the FUSE capabilities that the mount uses, and sets the limits on write size and
/// background requests. Capabilities that the kernel lacks are logged and skipped. `listing`
/// selects whether to request READDIRPLUS.
pub fn negotiate(config: &mut KernelConfig, listing: ListingAttributes) {
    // With FUSE_ASYNC_DIO, the chunks of one append would arrive concurrently, and fuser does not
    // expose their order. The flag that FUSE_SETXATTR_EXT adds is inferred from the caller.
    config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_SETXATTR_EXT);
    let mut wanted = InitFlags::FUSE_ATOMIC_O_TRUNC
        | InitFlags::FUSE_EXPORT_SUPPORT
        | InitFlags::FUSE_PARALLEL_DIROPS
        | InitFlags::FUSE_POSIX_LOCKS
        | InitFlags::FUSE_FLOCK_LOCKS
        | InitFlags::FUSE_POSIX_ACL
        | InitFlags::FUSE_DONT_MASK
        | InitFlags::FUSE_HANDLE_KILLPRIV_V2
        | InitFlags::FUSE_CACHE_SYMLINKS
        | InitFlags::FUSE_AUTO_INVAL_DATA
        | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
        | InitFlags::FUSE_MAX_PAGES;
    if listing == ListingAttributes::Auto {
        wanted |= InitFlags::FUSE_DO_READDIRPLUS;
    }
    if let Err(missing) = config.add_capabilities(wanted) {
        tracing::info!(
            "the kernel lacks the FUSE capabilities {missing:?}; continuing without them"
        );
        // Cannot fail: the kernel offers all remaining capabilities.
        let _ = config.add_capabilities(wanted & !missing);
    }
    // Both setters reject only zero and values above fuser's own limits.
    let _ = config.set_max_write(MAX_WRITE_BYTES as u32);
    let _ = config.set_max_background(MAX_BACKGROUND);
}
