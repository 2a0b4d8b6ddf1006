//! Finds the newest gfid creation timestamp on a brick, which need not be open.

use std::fs;
use std::io;
use std::path::Path;

use mortar_common::Gfid;
use mortar_common::ids::{GfidGenerator, is_before, later};
use mortar_common::name::PRIVATE_DIR;

use super::store::CLOCK_BITS_IN_BUCKET;

/// Returns the creation time, in microseconds, of the newest user object on `brick`, or `None` if
/// there is none. The time is read from the gfids in `.mortar/handle`. Ignores the root, internal
/// objects, and objects created while the volume had only one replica set.
pub(super) fn clock_us(brick: &Path) -> io::Result<Option<u64>> {
    let mut buckets = Vec::new();
    for entry in fs::read_dir(brick.join(PRIVATE_DIR).join("handle"))? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|name| u64::from_str_radix(name, 16).ok());
        buckets.extend(number.map(|number| (number << CLOCK_BITS_IN_BUCKET, entry.path())));
    }
    // The gfid clock wraps around: a timestamp that is ahead of now but numerically lower is the
    // newest.
    let now_us = GfidGenerator::clock_us();
    let rank = |start_us: u64| (is_before(now_us, start_us), start_us < now_us, start_us);
    buckets.sort_by_key(|(start_us, _)| rank(*start_us));
    for (_, bucket) in buckets.into_iter().rev() {
        let mut newest_us = None;
        for entry in fs::read_dir(bucket)? {
            let gfid = entry?
                .file_name()
                .to_str()
                .and_then(|it| it.parse::<Gfid>().ok());
            let counts = |it: &Gfid| it.is_placed() && !it.is_pointer() && !it.is_in_every_set();
            let clock_us = gfid.filter(counts).map(Gfid::clock_us);
            newest_us = newest_us.into_iter().chain(clock_us).reduce(later);
        }
        if newest_us.is_some() {
            return Ok(newest_us);
        }
    }
    Ok(None)
}
