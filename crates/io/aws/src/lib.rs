//! Finds AWS credentials, and signs and sends requests to AWS.
//!
//! The standard `AWS_*` variables and the profile set the identity and every address, including
//! those of the metadata services. See [`Environment`] and [`Identity`].

mod client;
mod credentials;
mod endpoints;
mod environment;
mod identity;
mod ini;
mod process;
mod profiles;
mod request;

pub use client::{Client, Response, ServiceError};
pub use credentials::{Credentials, Provider};
pub use endpoints::Global;
pub use environment::{Arn, Environment};
pub use identity::Identity;
pub use request::Request;
pub use reqwest::{Method, StatusCode, Url};
