//! Sends RPCs whose messages are already encoded as bytes. All RPCs thereby share one instantiation of tonic's client
//! and of the retry loop; one per RPC would be recompiled in every calling crate.

use bytes::{Buf as _, BufMut as _, Bytes};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{Boxed, ClientError, MESSAGE_BYTES_MAX, MetaClient};
use crate::Code;

/// Path of the `GetIncarnation` RPC, which identifies the latest disaster recovery of the cluster's metadata. Every
/// metadata server serves this RPC itself, without redirecting to the leader, and for callers of any role.
pub(super) const GET_INCARNATION: &str = "/cairn.internal.v1.Clients/GetIncarnation";

impl MetaClient {
    /// Sends a unary RPC to the leader. If `repeat` is set, the RPC may be retried after an attempt with an unknown
    /// outcome.
    pub(crate) async fn unary<T: prost::Message + Default>(
        &self,
        path: &'static str,
        repeat: bool,
        request: impl prost::Message,
    ) -> Result<T, ClientError> {
        decode(self.call_encoded(path, repeat, request.encode_to_vec().into()).await?)
    }

    #[inline(never)]
    fn call_encoded(&self, path: &'static str, repeat: bool, request: Bytes) -> Boxed<'_, Result<Bytes, ClientError>> {
        Box::pin(self.call(repeat, request, move |channel, request| send(channel, path, request)))
    }
}

/// Sends one unary request on `channel`, without retries.
#[inline(never)]
pub(super) fn send(
    channel: Channel,
    path: &'static str,
    request: Request<Bytes>,
) -> Boxed<'static, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
    })
}

pub(super) fn decode<T: prost::Message + Default>(response: Bytes) -> Result<T, ClientError> {
    T::decode(response).map_err(|error| ClientError {
        code: Code::Internal,
        message: format!(
            "can't decode the response from a metadata server ({error}): check whether it runs a different version"
        ),
        outcome_unknown: true,
    })
}

/// A gRPC codec that passes messages through as bytes, so that one instance of tonic serves all message types.
#[derive(Clone, Copy, Debug)]
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = BytesCodec;

    fn encoder(&mut self) -> BytesCodec {
        BytesCodec
    }

    fn decoder(&mut self) -> BytesCodec {
        BytesCodec
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
