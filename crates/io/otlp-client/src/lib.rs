//! Sends encoded OTLP requests to a collector, over gRPC or HTTP, and retries them as the OTLP
//! specification requires.
//!
//! `ikada-cp` and `ikada-dp` share this client. It logs nothing and counts nothing: each program
//! reports failures in its own way.

mod client;
mod destination;
mod error;
mod protocol;
mod response;
#[cfg(test)]
mod tests;

pub use client::{Client, Deadline, Options};
pub use destination::Destination;
pub use error::{ExportError, Failure, TlsError};
pub use ikada_net::outgoing::Route;
pub use protocol::{Signal, frame, unframe};
pub use response::PartialSuccess;
