//! The messages of delta xDS with the fields that the relay uses, and their gRPC framing.

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Body;
use ikada_first_use::Report;
use prost::Message;
use std::collections::BTreeMap;

pub const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
pub const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub const SECRET: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";

/// The longest message, in bytes.
const MAX_MESSAGE: usize = 1 << 30;

/// `DeltaDiscoveryRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The encoded `Node`.
    #[prost(bytes = "bytes", tag = "1")]
    pub node: Bytes,
    #[prost(string, tag = "2")]
    pub type_url: String,
    #[prost(string, repeated, tag = "3")]
    pub subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub unsubscribe: Vec<String>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub initial_versions: BTreeMap<String, String>,
    #[prost(string, tag = "6")]
    pub nonce: String,
    #[prost(message, optional, tag = "7")]
    pub error: Option<Status>,
    /// The tag is [`ikada_first_use::REPORT_FIELD`].
    #[prost(message, optional, tag = "1000")]
    pub report: Option<Report>,
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
pub struct Status {
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub message: String,
}

/// `DeltaDiscoveryResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    #[prost(string, tag = "1")]
    pub system_version: String,
    #[prost(message, repeated, tag = "2")]
    pub resources: Vec<Resource>,
    #[prost(string, tag = "4")]
    pub type_url: String,
    #[prost(string, tag = "5")]
    pub nonce: String,
    #[prost(string, repeated, tag = "6")]
    pub removed: Vec<String>,
    /// The encoded `ControlPlane`.
    #[prost(bytes = "vec", tag = "7")]
    pub control_plane: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Resource {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(message, optional, tag = "2")]
    pub resource: Option<Any>,
    #[prost(string, tag = "3")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Any {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// The fields of a `Cluster` that say what it waits for before it is warm.
#[derive(Clone, PartialEq, Message)]
pub struct Cluster {
    #[prost(message, optional, tag = "3")]
    pub eds: Option<EdsConfig>,
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub health_checks: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub struct EdsConfig {
    #[prost(string, tag = "2")]
    pub service_name: String,
}

#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("the stream has ended")]
    Ended,
    #[error("the stream has ended with gRPC status {0}: {1}")]
    Status(String, String),
    #[error("the stream is broken")]
    Transport(#[from] hyper::Error),
    #[error("a message is compressed, or longer than {MAX_MESSAGE} bytes")]
    Unsupported,
    #[error("a message cannot be decoded")]
    Malformed(#[from] prost::DecodeError),
}

/// Returns the status in the trailers of a stream, or in the headers of one that has no messages.
pub fn status(headers: &HeaderMap) -> Option<StreamError> {
    let text = |name| {
        headers.get(name).map(|value| {
            percent_encoding::percent_decode(value.as_bytes())
                .decode_utf8_lossy()
                .into_owned()
        })
    };
    Some(StreamError::Status(
        text("grpc-status")?,
        text("grpc-message").unwrap_or_default(),
    ))
}

pub fn framed(message: &impl Message) -> Bytes {
    ikada_otlp_client::frame(&message.encode_to_vec(), false)
}

/// Reads the messages of a gRPC stream. It keeps no buffer between two of them, since one may have
/// the whole configuration.
pub struct Messages<B> {
    body: B,
    unread: Bytes,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> Messages<B> {
    pub fn new(body: B) -> Self {
        Messages {
            body,
            unread: Bytes::new(),
        }
    }

    async fn read(&mut self, length: usize) -> Result<Vec<u8>, StreamError> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if self.unread.is_empty() {
                let frame = self.body.frame().await.ok_or(StreamError::Ended)??;
                self.unread = frame.into_data().map_err(|frame| {
                    frame
                        .trailers_ref()
                        .and_then(status)
                        .unwrap_or(StreamError::Ended)
                })?;
            }
            bytes.extend_from_slice(
                &self
                    .unread
                    .split_to(self.unread.len().min(length - bytes.len())),
            );
        }
        Ok(bytes)
    }

    pub async fn next<M: Message + Default>(&mut self) -> Result<M, StreamError> {
        let length = match self.read(5).await?[..] {
            [0, a, b, c, d] => u32::from_be_bytes([a, b, c, d]) as usize,
            _ => return Err(StreamError::Unsupported),
        };
        if length > MAX_MESSAGE {
            return Err(StreamError::Unsupported);
        }
        Ok(M::decode(Bytes::from(self.read(length).await?))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::body::Frame;

    #[tokio::test]
    async fn messages_are_read_however_they_are_cut_and_the_status_follows() {
        let sent = ["", "first", "second"].map(|nonce| Request {
            nonce: nonce.into(),
            ..Default::default()
        });
        let bytes: Vec<u8> = sent.iter().flat_map(framed).collect();
        for size in 1..=bytes.len() {
            let trailers = [("grpc-status", "16"), ("grpc-message", "bad%20token")]
                .map(|(n, v)| (n.parse().unwrap(), v.parse().unwrap()));
            let frames = bytes
                .chunks(size)
                .map(|chunk| Frame::data(Bytes::copy_from_slice(chunk)));
            let frames = frames
                .chain([Frame::trailers(HeaderMap::from_iter(trailers))])
                .map(Ok::<_, hyper::Error>);
            let mut messages = Messages::new(http_body_util::StreamBody::new(
                futures::stream::iter(frames),
            ));
            for request in &sent {
                assert_eq!(messages.next::<Request>().await.unwrap(), *request);
            }
            assert_eq!(
                messages.next::<Request>().await.unwrap_err().to_string(),
                "the stream has ended with gRPC status 16: bad token"
            );
        }
    }
}
