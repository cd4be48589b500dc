//! Works out who calls which service, from Envoy's statistics. It only computes: `ikada-api`
//! fetches the statistics.
//!
//! [`ProxyStats`] is one reading of one proxy, and a [`Meter`] turns a proxy's readings into rates.
//! [`Destinations`] says which service a cluster leads to. A [`Directory`] has the services of a
//! mesh, and [`Graph`] adds the calls between them. [`insights`] counts their instances.
//! [`Observed`] has all calls since the Envoys started, from which [`permissions`] are written, and
//! a [`Comparison`] says whether a change has made calls fail. [`top`] splits failures by their
//! symptom, and [`diagnosis`] finds the causes behind those.

mod comparison;
mod connections;
mod destinations;
pub mod diagnosis;
mod directory;
mod endpoints;
mod graph;
pub mod insights;
mod latency;
mod listing;
mod lockouts;
mod meter;
mod observed;
pub mod permissions;
pub mod plain_text;
mod reference;
mod rejection;
pub mod report;
mod sample;
mod selectors;
pub mod send;
mod silence;
mod stats;
pub mod top;
mod vanishing;
mod zone_proxies;

pub use comparison::{Affected, Comparison, MIN_CALLS, Unexamined};
pub use connections::ConnectionLog;
pub use destinations::{Destination, Destinations, stat_name};
pub use directory::{DESTINATION_KINDS, Directory, Proxy, Target};
pub use endpoints::Endpoints;
pub use graph::{Graph, Route};
pub use latency::Quantiles;
pub use listing::first_names;
pub use lockouts::{CallerLockouts, LockoutWatch};
pub use meter::Meter;
pub use observed::{Coverage, Observed, StatsError, span};
pub use reference::{ServiceAliases, ServiceKind, ServiceReference};
pub use rejection::RejectionReason;
pub use sample::sample;
pub use stats::{ClusterStats, Counters, FILTER, ProxyStats, Rejection};
pub use vanishing::Loss;
pub use zone_proxies::{hop_id, parse_hop_id};
