//! Kuma's protocol: delta xDS with a subscription for each kind.

pub mod codec;
mod receiver;
mod sender;

pub(crate) use receiver::DeltaReceiver;
pub(crate) use sender::DeltaSender;
