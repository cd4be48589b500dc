//! Envoy's messages: short forms, names, what is put together before it is encoded, encoding, JSON.

pub(crate) mod contrib;
pub mod encode;
pub(crate) mod hcm;
pub(crate) mod headers;
pub(crate) mod inspectors;
pub mod json;
pub(crate) mod keepalive;
pub(crate) mod lenient;
pub(crate) mod merge;
pub(crate) mod naming;
pub(crate) mod proto;
pub(crate) mod resources;
pub(crate) mod tls;
