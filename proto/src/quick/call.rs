//! Makes one gRPC call on an HTTP/2 stream: sends a request, then reads messages and finally a status.

use bytes::{Buf, Bytes, BytesMut};
use gpun_host::log::Discard as _;
use h2::{RecvStream, client::SendRequest};
use prost::Message;
use tonic::codegen::http::HeaderName;
use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, Request},
};

use super::CallError;
use crate::MESSAGE_MAX_BYTES;

/// Length of the prefix of a gRPC message: a flag for compression, and the message's length.
const PREFIX_BYTES: usize = 5;

/// Encodes a message with its gRPC prefix.
pub(super) fn encode_message(request: &impl Message) -> Bytes {
    let message = request.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

/// A call whose answer has begun.
pub(super) struct Call {
    /// The answer's headers. They hold the status if there is no message.
    headers: HeaderMap,
    stream: RecvStream,
    unread: BytesMut,
}

impl Call {
    /// Sends a request and waits for the headers of the answer. `method` is `Service/Method`, or just the name of a
    /// method of the service `Controller`.
    pub(super) async fn start(sender: SendRequest<Bytes>, method: &str, body: Bytes) -> Result<Self, CallError> {
        let service = if method.contains('/') { "" } else { "Controller/" };
        let mut request = Request::post(format!("http://controller/gpunion.v1.{service}{method}"))
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            .body(())
            .map_err(CallError::unreadable)?;
        request.headers_mut().extend(
            crate::host_name().parse().ok().map(|host| (HeaderName::from_static(crate::peers::HOST_HEADER), host)),
        );
        let mut sender = sender.ready().await.map_err(CallError::of_http2)?;
        let (answer, mut stream) = sender.send_request(request, false).map_err(CallError::of_http2)?;
        // If the stream is closed already, the answer says why.
        stream.send_data(body, true).log_err();
        let (head, stream) = answer.await.map_err(CallError::of_http2)?.into_parts();
        Ok(Self { headers: head.headers, stream, unread: BytesMut::new() })
    }

    /// Returns the next message, or `None` after the last one of a call that has succeeded.
    pub(super) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, CallError> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }
            if self.headers.contains_key(Status::GRPC_STATUS) {
                return self.check_status().map(|()| None);
            }
            match self.stream.data().await.transpose().map_err(CallError::of_http2)? {
                Some(data) => {
                    self.unread.extend_from_slice(&data);
                    self.stream.flow_control().release_capacity(data.len()).map_err(CallError::of_http2)?;
                }
                None => {
                    self.headers = self.stream.trailers().await.map_err(CallError::of_http2)?.unwrap_or_default();
                    return self.check_status().map(|()| None);
                }
            }
        }
    }

    /// Returns the reply of a method that answers with one message.
    pub(super) async fn single_reply<R: Message + Default>(mut self) -> Result<R, CallError> {
        let reply = self.next().await?.ok_or_else(|| CallError::unreadable("it contains no message"))?;
        // The status comes after the message, and may still be an error.
        while self.next::<R>().await?.is_some() {}
        Ok(reply)
    }

    fn take_message<R: Message + Default>(&mut self) -> Result<Option<R>, CallError> {
        let Some(&[compressed, length @ ..]) = self.unread.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if compressed != 0 || length > MESSAGE_MAX_BYTES {
            return Err(CallError::unreadable("a message is compressed or too large"));
        }
        if self.unread.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.unread.advance(PREFIX_BYTES);
        R::decode(self.unread.split_to(length)).map(Some).map_err(CallError::unreadable)
    }

    fn check_status(&mut self) -> Result<(), CallError> {
        // The details are not used here, and tonic panics at some that are not base64.
        self.headers.remove(Status::GRPC_STATUS_DETAILS);
        let status = Status::from_header_map(&self.headers).ok_or_else(|| CallError::unreadable("no gRPC status"))?;
        match status.code() {
            Code::Ok if self.unread.is_empty() => Ok(()),
            Code::Ok => Err(CallError::unreadable("a message is incomplete")),
            code => Err(CallError::Status { code: code as u32, message: status.message().to_owned() }),
        }
    }
}
