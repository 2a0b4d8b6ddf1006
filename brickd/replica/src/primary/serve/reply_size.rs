//! Bounds the memory of a reply. One request can ask for thousands of reads or directory pages.

use mortar_proto::data::{self, ReplyStatus, result::Ok as Answer};
use mortar_proto::frame::{HEADER_BYTES_MAX, PAYLOAD_BYTES_MAX};
use prost::Message;

use super::NotServed;

/// The size of the results so far.
#[derive(Default)]
pub(super) struct ReplySize {
    header: usize,
    payload: usize,
}

impl ReplySize {
    /// Adds the size of `result` to the size of the reply, and fails if the reply no longer fits in
    /// a frame.
    pub fn add(&mut self, result: &data::Result) -> Result<(), NotServed> {
        self.header += result.encoded_len();
        if let Some(Answer::PayloadLen(bytes)) = result.ok {
            self.payload += bytes as usize;
        }
        if self.header > HEADER_BYTES_MAX || self.payload > PAYLOAD_BYTES_MAX {
            let reason = "the reply would not fit in a frame: send fewer operations per request";
            return Err(NotServed::new(ReplyStatus::ReplyMalformed, reason));
        }
        Ok(())
    }
}
