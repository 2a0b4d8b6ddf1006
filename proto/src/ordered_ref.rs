//! Sends a change to a backup without a copy of it.

use bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::data::{Change, CopySynced};

/// The field numbers of [`crate::data::Ordered`].
const CHANGE: u32 = 1;
const COMPLETE: u32 = 2;
const SYNCED: u32 = 5;

/// An [`Ordered`](crate::data::Ordered) that borrows its fields. It can only be encoded.
#[derive(Debug)]
pub struct OrderedRef<'a> {
    /// The change.
    pub change: &'a Change,
    /// All changes up to this number are applied on every in-sync replica.
    pub complete: u64,
    /// The durable change number that each replica has confirmed.
    pub synced: &'a [CopySynced],
}

impl Message for OrderedRef<'_> {
    fn encode_raw(&self, to: &mut impl BufMut) {
        encoding::message::encode(CHANGE, self.change, to);
        encoding::uint64::encode(COMPLETE, &self.complete, to);
        encoding::message::encode_repeated(SYNCED, self.synced, to);
    }

    fn encoded_len(&self) -> usize {
        encoding::message::encoded_len(CHANGE, self.change)
            + encoding::uint64::encoded_len(COMPLETE, &self.complete)
            + encoding::message::encoded_len_repeated(SYNCED, self.synced)
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        encoding::skip_field(wire_type, tag, from, context)
    }

    fn clear(&mut self) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Ordered;

    #[test]
    fn it_is_encoded_like_the_owned_message() {
        let change = Change {
            number: 7,
            ..Change::default()
        };
        let synced = vec![
            CopySynced {
                brick: 1,
                number: 5
            };
            2
        ];
        let borrowed = OrderedRef {
            change: &change,
            complete: 6,
            synced: &synced,
        };
        let bytes = borrowed.encode_to_vec();
        assert_eq!(bytes.len(), borrowed.encoded_len());
        let owned = Ordered {
            change: Some(change),
            complete: 6,
            synced,
            ..Ordered::default()
        };
        assert_eq!(bytes, owned.encode_to_vec());
    }
}
