//! What a sidecar gets, part by part. [`generate`] has the order.

pub(crate) mod admin;
mod direct_access;
pub(crate) mod dynamic_config;
pub(crate) mod generate;
pub(crate) mod identity;
pub(crate) mod inbound;
pub(crate) mod local;
pub(crate) mod outbound;
mod outbounds;
pub(crate) mod probes;
pub(crate) mod prometheus;
pub(crate) mod relay;
pub(crate) mod transparent;
pub(crate) mod view;
