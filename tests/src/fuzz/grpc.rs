//! Calls any gRPC method of the protocol with an encoded request.

use bytes::{Buf, BufMut};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::generator::SCHEMA;

/// A gRPC method.
pub struct Method {
    /// The HTTP path, such as `/mortar.control.Pool/Join`.
    pub path: String,
    /// The full name of its request type.
    pub input: &'static str,
}

impl Method {
    /// Returns the methods of all services.
    pub fn all() -> Vec<Method> {
        let mut all = Vec::new();
        for file in &SCHEMA.file {
            for service in &file.service {
                all.extend(service.method.iter().map(|it| Method {
                    path: format!("/{}.{}/{}", file.package(), service.name(), it.name()),
                    input: it.input_type(),
                }));
            }
        }
        all
    }

    /// Sends `request`, and waits for the headers of the response.
    ///
    /// # Errors
    /// The status of a failed call.
    pub async fn call(&self, channel: Channel, request: Vec<u8>) -> Result<(), Status> {
        let mut client = tonic::client::Grpc::new(channel);
        client
            .ready()
            .await
            .map_err(|it| Status::from_error(it.into()))?;
        let path = self.path.parse().expect("a valid path");
        client
            .server_streaming(Request::new(request), path, RawCodec)
            .await
            .map(drop)
    }
}

/// Sends bytes unchanged, and discards responses.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        RawCodec
    }

    fn decoder(&mut self) -> Self {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        from.advance(from.remaining());
        Ok(Some(()))
    }
}
