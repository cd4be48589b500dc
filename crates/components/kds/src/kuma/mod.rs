//! Kuma's protocol: delta xDS with a subscription for each kind.

pub mod codec;
mod receiver;
mod sender;

pub(crate) use receiver::DeltaReceiver;
pub(crate) use sender::DeltaSender;

/// The key of the announcement in a subscriber's node metadata. Kuma ignores it.
const CAPABILITIES: &str = "ikadaCapabilities";
