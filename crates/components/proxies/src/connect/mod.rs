//! Opens and closes the streams of proxies.

pub(crate) mod abandoned;
mod addresses;
pub(crate) mod arrivals;
mod departures;
pub(crate) mod deregistration;
pub(crate) mod disconnect;
pub(crate) mod evacuation;
pub(crate) mod liveness;
pub(crate) mod metadata;
pub(crate) mod name_conflict;
pub(crate) mod open;
pub(crate) mod rebalance;
pub(crate) mod registration;
pub(crate) mod replicas;
pub(crate) mod restore;
mod revocation;
pub(crate) mod session;
mod stages;

use super::{Proxy, ProxyId};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};

/// The state for opening and closing streams.
#[derive(Default)]
pub(crate) struct Connect {
    pub(super) metadata: metadata::MetadataTable,
    pub(super) registrations: Arc<registration::Registrations>,
    pub(super) no_effect: registration::NoEffectLog,
    pub(super) arrivals: Arc<arrivals::Arrivals>,
    /// The closed streams whose last insight is not written yet.
    pub(super) disconnected: Mutex<HashMap<ProxyId, Arc<Proxy>>>,
    /// The latest pending deregistration of each proxy. Earlier ones find that they are not here,
    /// and do nothing.
    pub(super) deregistrations: Mutex<HashMap<ProxyId, Arc<deregistration::PendingDeregistration>>>,
    departures: departures::RecentDepartures,
    pub(super) evacuation: Mutex<evacuation::EvacuationState>,
    pub(super) releases: Mutex<rebalance::Releases>,
}
