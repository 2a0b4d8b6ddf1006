//! The groups of objects that `.mortar/touched` marks as recently modified.

use super::store::HANDLE_BUCKET_BITS;

/// The span widths, as log2 of the number of handle directories covered: 268 seconds, 5 hours, 13
/// days, everything.
const WIDTHS: [u32; 4] = [0, 6, 12, HANDLE_BUCKET_BITS];

/// A range of the creation timestamps in gfids.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Span(u32);

impl Span {
    /// The number of different widths.
    pub const WIDTHS: usize = WIDTHS.len();
    /// The span that covers all objects.
    pub const ALL: Span = Span(3 << HANDLE_BUCKET_BITS);

    /// Returns the span (range of object creation times) that contains `bucket`, one 268-second
    /// interval. `width` selects the span's length, as an index into `WIDTHS`.
    pub fn of(bucket: u32, width: usize) -> Self {
        Span((width as u32) << HANDLE_BUCKET_BITS | bucket >> WIDTHS[width])
    }

    fn width(self) -> usize {
        (self.0 >> HANDLE_BUCKET_BITS) as usize
    }

    /// Returns whether this span includes `bucket`. A bucket is the group of objects created in one
    /// 268-second interval. A span is a range of buckets, which the write-intent log flags when any
    /// of their objects is modified.
    pub fn contains(self, bucket: u32) -> bool {
        Span::of(bucket, self.width()) == self
    }

    /// Returns the next wider span that contains this span, or this span if it already covers all
    /// objects. A span is the group of objects created in one time range. With wider spans, the
    /// write-intent log needs fewer records.
    pub fn widened(self) -> Self {
        let width = self.width();
        let wider = (width + 1).min(WIDTHS.len() - 1);
        let first = (self.0 & ((1 << HANDLE_BUCKET_BITS) - 1)) << WIDTHS[width];
        Span::of(first, wider)
    }

    /// Returns the on-disk encoding of this span, a range of object creation times that the
    /// write-intent log flags as modified.
    pub fn code(self) -> u32 {
        self.0
    }

    /// Decodes a span (a range of object creation times) from the result of [`Span::code`]. An
    /// invalid code yields the span that covers all objects.
    pub fn from_code(code: u32) -> Self {
        if code >> HANDLE_BUCKET_BITS < WIDTHS.len() as u32 {
            Span(code)
        } else {
            Span::ALL
        }
    }
}
