//! Kuma's protocol: delta xDS with a subscription for each kind (reference: multi-zone contract, §1.6 to §1.9).

pub mod codec;
mod receiver;
mod sender;

pub(crate) use receiver::DeltaReceiver;
pub(crate) use sender::DeltaSender;
