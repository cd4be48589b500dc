//! What the clients and servers of all programs share.

pub mod backoff;
pub mod connection_limiter;
pub mod http_client;
pub mod lookup;
pub mod outgoing;
pub mod proxy;
pub mod reconnect;
pub mod retry;
#[cfg(target_os = "linux")]
pub mod socket_info;
pub mod tcp;
