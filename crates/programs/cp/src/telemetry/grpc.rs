//! Counts the messages of a KDS call from the length prefixes in its two bodies.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Frame;
use ikada_xds::CallCounts;
use std::sync::Arc;
use tonic::body::Body;

/// The compression flag and the length in front of every message.
const PREFIX: usize = 5;

/// Finds the starts of messages in a body that arrives in pieces of any size.
#[derive(Default)]
struct Splitter {
    /// The bytes of the current prefix that have arrived.
    prefix: usize,
    /// The length while the prefix arrives, and then the bytes that the message still lacks.
    length: u32,
}

impl Splitter {
    fn feed(&mut self, mut data: &[u8], mut on_message: impl FnMut()) {
        while let Some((&byte, rest)) = data.split_first() {
            if self.prefix < PREFIX {
                // The flag is shifted out by the four bytes of the length.
                self.length = (self.length << 8) | u32::from(byte);
                self.prefix += 1;
                data = rest;
            } else {
                let taken = data.len().min(self.length as usize);
                self.length -= taken as u32;
                data = &data[taken..];
            }
            if self.prefix == PREFIX && self.length == 0 {
                self.prefix = 0;
                on_message();
            }
        }
    }
}

fn counted(body: Body, counts: Arc<CallCounts>, count: fn(&CallCounts)) -> Body {
    // An error without a body must stay a response with headers only.
    if hyper::body::Body::is_end_stream(&body) {
        return body;
    }
    let mut splitter = Splitter::default();
    Body::new(body.map_frame(move |frame: Frame<Bytes>| {
        if let Some(data) = frame.data_ref() {
            splitter.feed(data, || count(&counts));
        }
        frame
    }))
}

/// Serves a call and counts its messages. `counts` is `None` for an unknown method.
pub async fn count_call<F: Future<Output = Response<Body>>>(
    counts: Option<Arc<CallCounts>>,
    request: Request<Body>,
    serve: impl FnOnce(Request<Body>) -> F,
) -> Response<Body> {
    let Some(counts) = counts else {
        return serve(request).await;
    };
    counts.started();
    let response =
        serve(request.map(|body| counted(body, counts.clone(), CallCounts::received))).await;
    response.map(|body| counted(body, counts, CallCounts::sent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_wherever_the_body_is_cut() {
        let lengths = [0u32, 1, 300, 0, 0, 5, 70_000];
        let message = |length: u32| {
            [
                &[1][..],
                &length.to_be_bytes(),
                &vec![0xff; length as usize],
            ]
            .concat()
        };
        let body = lengths.map(message).concat();
        for size in (1..20).chain([4096, body.len()]) {
            let mut splitter = Splitter::default();
            let mut messages = 0;
            body.chunks(size)
                .for_each(|piece| splitter.feed(piece, || messages += 1));
            assert_eq!(messages, lengths.len(), "pieces of {size} bytes");
        }
    }
}
