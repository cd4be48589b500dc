//! Finds AWS credentials, and signs and sends requests to AWS.
//!
//! The standard `AWS_*` variables set every address, including those of the metadata services. See
//! [`Environment`].

mod client;
mod credentials;
mod environment;
mod request;

pub use client::{Client, Response, ServiceError};
pub use credentials::{Credentials, Provider};
pub use environment::{Arn, Environment};
pub use request::Request;
pub use reqwest::{Method, StatusCode, Url};
