//! File content in which misplaced or stale bytes are detectable. It is built by copying, because
//! test programs are not optimized and a loop over every byte would dominate their run time.

/// Size of the blocks of [`blocks`].
pub const BLOCK_BYTES: usize = 4096;
/// A prime, so that the period of [`bytes`] is aligned with no block size.
const PERIOD: u8 = 251;

/// Returns `len` bytes, from offset `from`, of a sequence in which adjacent bytes differ.
pub fn bytes(from: usize, len: usize) -> Vec<u8> {
    let mut period: Vec<u8> = (0..PERIOD).collect();
    period.rotate_left(from % usize::from(PERIOD));
    repeated(&period, len)
}

/// Returns `len` bytes of uniform blocks. Adjacent blocks differ, and so do the blocks at the same
/// offset in files with different numbers.
pub fn blocks(file_number: usize, len: usize) -> Vec<u8> {
    let block = |index: usize| vec![(index + file_number * 7) as u8; BLOCK_BYTES];
    let period: Vec<Vec<u8>> = (0..=usize::from(u8::MAX)).map(block).collect();
    repeated(&period.concat(), len)
}

fn repeated(period: &[u8], len: usize) -> Vec<u8> {
    let mut content = period.repeat(len.div_ceil(period.len()));
    content.truncate(len);
    content
}
