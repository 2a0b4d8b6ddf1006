//! The FUSE_INIT handshake: negotiates the protocol version and capabilities.

use super::decode::InitIn;
use super::encode::InitOut;
use crate::kernel::{MAX_BACKGROUND, MAX_WRITE_BYTES};
use crate::options::{Idmap, ListingAttributes};

/// Supported protocol versions: from the oldest that has HANDLE_KILLPRIV_V2 and SETXATTR_EXT (Linux
/// 5.13) to the newest whose messages this loop knows.
const MAJOR: u32 = 7;
const MINOR_MAX: u32 = 45;
const MINOR_MIN: u32 = 33;
const ASYNC_READ: u64 = 1 << 0;
const POSIX_LOCKS: u64 = 1 << 1;
const ATOMIC_O_TRUNC: u64 = 1 << 3;
const EXPORT_SUPPORT: u64 = 1 << 4;
const BIG_WRITES: u64 = 1 << 5;
const DONT_MASK: u64 = 1 << 6;
const FLOCK_LOCKS: u64 = 1 << 10;
const AUTO_INVAL_DATA: u64 = 1 << 12;
const DO_READDIRPLUS: u64 = 1 << 13;
const ASYNC_DIO: u64 = 1 << 15;
const PARALLEL_DIROPS: u64 = 1 << 18;
const POSIX_ACL: u64 = 1 << 20;
const MAX_PAGES_FLAG: u64 = 1 << 22;
const CACHE_SYMLINKS: u64 = 1 << 23;
const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
const SETXATTR_EXT: u64 = 1 << 29;
const INIT_EXT: u64 = 1 << 30;
pub const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
const ALLOW_IDMAP: u64 = 1 << 40;

/// Optional capabilities to request, with their kernel names. WRITEBACK_CACHE must never be among
/// them: the kernel would keep its own sizes and timestamps and ignore the server's.
const WANTED: [(&str, u64); 16] = [
    ("ASYNC_READ", ASYNC_READ),
    ("POSIX_LOCKS", POSIX_LOCKS),
    ("ATOMIC_O_TRUNC", ATOMIC_O_TRUNC),
    ("EXPORT_SUPPORT", EXPORT_SUPPORT),
    ("BIG_WRITES", BIG_WRITES),
    ("DONT_MASK", DONT_MASK),
    ("FLOCK_LOCKS", FLOCK_LOCKS),
    ("AUTO_INVAL_DATA", AUTO_INVAL_DATA),
    // Asynchronous direct reads and writes, and the chunks of a large one, arrive concurrently; see
    // `append_order.rs`.
    ("ASYNC_DIO", ASYNC_DIO),
    ("PARALLEL_DIROPS", PARALLEL_DIROPS),
    ("POSIX_ACL", POSIX_ACL),
    ("MAX_PAGES", MAX_PAGES_FLAG),
    ("CACHE_SYMLINKS", CACHE_SYMLINKS),
    // Enables the upper 32 capability bits.
    ("INIT_EXT", INIT_EXT),
    ("DIRECT_IO_ALLOW_MMAP", DIRECT_IO_ALLOW_MMAP),
    // No READDIRPLUS_AUTO: it omits attributes after the first page unless a lookup happened
    // meanwhile, so removing a listed tree would need a LOOKUP per entry. On the brick, returning
    // an entry with its attributes costs a tenth of such a request.
    ("DO_READDIRPLUS", DO_READDIRPLUS),
];
/// Mandatory capabilities. Without them, requests have a different meaning or layout.
const REQUIRED: u64 = HANDLE_KILLPRIV_V2 | SETXATTR_EXT;

/// The kernel's FUSE protocol is too old for the built-in loop.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the kernel's FUSE protocol {major}.{minor} lacks features that the built-in FUSE loop needs \
     from {MAJOR}.{MINOR_MIN} (Linux 5.13); mount with -o fuse-loop=fuser"
)]
pub struct TooOld {
    major: u32,
    minor: u32,
}

/// Builds the FUSE_INIT reply (protocol version, capabilities, size limits) from the kernel's
/// `offer`. `listing` selects whether to enable READDIRPLUS; `page_bytes` is the page size.
///
/// # Errors
/// [`TooOld`] if the kernel's protocol version is unsupported or lacks a mandatory capability.
pub fn negotiate(
    offer: &InitIn,
    listing: ListingAttributes,
    idmap: Idmap,
    page_bytes: usize,
) -> Result<InitOut, TooOld> {
    let InitIn { major, minor, .. } = *offer;
    if major != MAJOR || minor < MINOR_MIN || offer.flags & REQUIRED != REQUIRED {
        return Err(TooOld { major, minor });
    }
    let mut flags = REQUIRED
        | match idmap {
            Idmap::Allowed => offer.flags & ALLOW_IDMAP,
            Idmap::Refused => 0,
        };
    for (name, flag) in WANTED {
        if flag == DO_READDIRPLUS && listing == ListingAttributes::Never {
            continue;
        }
        if offer.flags & flag == 0 {
            tracing::info!("the kernel lacks the FUSE capability {name}; continuing without it");
        }
        flags |= offer.flags & flag;
    }
    Ok(InitOut {
        major: MAJOR,
        minor: minor.min(MINOR_MAX),
        max_readahead: offer.max_readahead,
        flags,
        max_background: MAX_BACKGROUND,
        congestion_threshold: MAX_BACKGROUND / 4 * 3,
        max_write: MAX_WRITE_BYTES as u32,
        time_gran: 1,
        max_pages: max_pages_per_request(page_bytes),
    })
}

/// Returns the `max_pages` value that lets one request carry [`MAX_WRITE_BYTES`] from an unaligned
/// application buffer. Linux caps it at 256 unless the administrator raises the limit.
fn max_pages_per_request(page_bytes: usize) -> u16 {
    u16::try_from(MAX_WRITE_BYTES / page_bytes.max(1) + 1).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 4096;

    fn offer(minor: u32, flags: u64) -> InitIn {
        InitIn {
            major: 7,
            minor,
            max_readahead: 131_072,
            flags,
        }
    }

    #[test]
    fn enables_only_offered_capabilities_and_never_writeback_cache() {
        const WRITEBACK_CACHE: u64 = 1 << 16;
        let out = negotiate(
            &offer(60, u64::MAX),
            ListingAttributes::Auto,
            Idmap::Refused,
            PAGE,
        )
        .unwrap();
        assert_eq!((out.major, out.minor), (7, MINOR_MAX));
        assert_eq!(out.flags & WRITEBACK_CACHE, 0);
        assert_ne!(out.flags & DO_READDIRPLUS, 0);
        let few = REQUIRED | POSIX_ACL | DO_READDIRPLUS;
        let out = negotiate(
            &offer(38, few),
            ListingAttributes::Never,
            Idmap::Refused,
            PAGE,
        )
        .unwrap();
        assert_eq!((out.minor, out.flags), (38, REQUIRED | POSIX_ACL));
    }

    #[test]
    fn max_request_size_is_independent_of_page_size() {
        assert_eq!(max_pages_per_request(4 << 10), 257);
        assert_eq!(max_pages_per_request(64 << 10), 17);
    }

    #[test]
    fn old_kernel_is_rejected_with_a_hint() {
        let refusal = negotiate(
            &offer(31, u64::MAX),
            ListingAttributes::Auto,
            Idmap::Refused,
            PAGE,
        )
        .unwrap_err();
        assert!(refusal.to_string().contains("fuse-loop=fuser"), "{refusal}");
        assert!(
            negotiate(
                &offer(38, SETXATTR_EXT),
                ListingAttributes::Auto,
                Idmap::Refused,
                PAGE
            )
            .is_err()
        );
    }
}
