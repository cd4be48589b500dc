//! One real call from a client's sidecar, for `ikadactl why --send`.
//!
//! A node sends an [`Order`] to `ikada-dp`, which makes the call through its Envoy and returns an
//! [`Observation`]. The node reads the [`Counts`] of the other proxies on the [`Way`] before and
//! after, and [`diagnose`] names the hop from both.

mod counts;
mod diagnosis;
mod observation;
mod order;
mod way;
mod wording;

pub use counts::{Counts, EndpointCounts};
pub use diagnosis::diagnose;
pub use observation::{Answer, BodyEnd, EnvoyReply, Observation};
pub use order::{
    DEFAULT_SECONDS, InvalidOrder, MAX_DURATION, Order, SIDECAR_BUSY, ZONE_BUSY, is_busy,
};
pub use way::{Station, Way, find_client};
