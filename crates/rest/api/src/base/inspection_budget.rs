//! Bounds the answers that show a proxy's policies. They repeat a conf or the labels of a policy
//! for each inbound, outbound or rule, so two resources of ordinary size can make an answer of
//! gigabytes.

use crate::base::{
    error::{ApiError, title},
    fair_queue::FairQueue,
};
use http::StatusCode;
use ikada_policy::budget::{self, Limits};
use ikada_shares::Holder;
use serde_json::Value;
use std::io;

static QUEUE: FairQueue = FairQueue::new(2, 4096);

/// Builds an answer within the budget, away from the threads that serve requests.
pub async fn run<T: Send + 'static>(
    caller: Holder,
    build: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    QUEUE
        .run(caller, move || budget::run(Limits::PROXY, build))
        .await?
        .unwrap_or_else(|exceeded| {
            let detail = format!(
                "the answer needs {}: shorten the lists and labels of the proxy or of its policies",
                exceeded.limit
            );
            Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                title::GET,
                detail,
            ))
        })
}

/// Charges a value that an answer may have many times.
pub fn charged(value: Value) -> Value {
    budget::copy(&value);
    value
}

/// A serializer writes a few bytes at a time, so text is charged in blocks of this size.
const BLOCK_BYTES: usize = 1024;

/// Text that is charged as it is written.
#[derive(Default)]
pub struct ChargedText(pub Vec<u8>);

impl io::Write for ChargedText {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let new_blocks = (self.0.len() % BLOCK_BYTES + text.len()) / BLOCK_BYTES;
        if new_blocks > 0 {
            budget::bytes(new_blocks * BLOCK_BYTES);
        }

        self.0.extend_from_slice(text);
        Ok(text.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
