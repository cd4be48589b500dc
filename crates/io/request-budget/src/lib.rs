//! Reads the HTTP bodies and gRPC messages of every service under one memory budget.
//!
//! A service authenticates the caller from the headers first. It then reads the request with
//! [`read_body`] or [`grpc::Messages`], which reserve room in the process's [`Load`] before they
//! buffer or decompress anything large. The budget counts the estimated size of the decoded request
//! ([`cost`]), which can be a thousand times its size on the wire.
#![forbid(unsafe_code)]

mod body;
pub mod cost;
pub mod grpc;
mod load;

pub use body::{BodyError, Received, read_body};
pub use load::{Busy, Charge, Load, Memory, SMALL, WorkError};

type BoxError = Box<dyn std::error::Error + Send + Sync>;
