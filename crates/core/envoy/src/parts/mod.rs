//! The parts that proxies are made of, before policies edit them. Nothing here knows a policy or
//! the type of its proxy.

pub(crate) mod admin;
pub(crate) mod api_server;
pub(crate) mod client_address;
pub(crate) mod delivery;
pub(crate) mod direct_access;
mod dns;
pub(crate) mod dynamic_config;
pub(crate) mod http10;
pub(crate) mod identity;
pub(crate) mod inbound;
pub(crate) mod isolation;
pub(crate) mod limits;
pub(crate) mod outbound;
pub(crate) mod permitted;
pub(crate) mod plain_text;
pub(crate) mod probes;
pub(crate) mod prometheus;
pub(crate) mod relay;
pub(crate) mod resilience;
pub(crate) mod transparent;
pub(crate) mod web_sockets;
