//! Frames the messages of a gRPC stream, and reads them.

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Body;
use prost::Message;

/// The longest message, in bytes.
const MAX_MESSAGE: usize = 1 << 30;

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
        text(super::STATUS)?,
        text(super::MESSAGE).unwrap_or_default(),
    ))
}

/// Encodes a message with its length prefix.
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
        let sent = ["", "first", "second"].map(String::from);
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
                assert_eq!(messages.next::<String>().await.unwrap(), *request);
            }
            assert_eq!(
                messages.next::<String>().await.unwrap_err().to_string(),
                "the stream has ended with gRPC status 16: bad token"
            );
        }
    }
}
