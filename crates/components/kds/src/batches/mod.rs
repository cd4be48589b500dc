//! The protocol between two Ikadas (`proto/ikada/sync/v1/sync.proto`).
//!
//! A new stream compares contents, not logs: so it finds what differs after any time away, on any
//! node, and after a restore. Then each batch leads from one state of the sender to a later one.

mod buckets;
mod receiver;
mod sender;

pub(crate) use receiver::BatchReceiver;
pub(crate) use sender::{BatchSender, with_traces};
