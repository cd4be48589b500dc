//! How proxies come and go.

pub(crate) mod admission;
pub(crate) mod departure;
pub(crate) mod metadata;
pub(crate) mod moving;
pub(crate) mod namesake;
pub(crate) mod open;
pub(crate) mod registration;
mod revocation;
pub(crate) mod session;

use super::{Proxy, ProxyId};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};

/// What is known of proxies that come and go.
#[derive(Default)]
pub(crate) struct Connect {
    pub(super) metadata: metadata::MetadataTable,
    pub(super) registrations: Arc<registration::Registrations>,
    pub(super) admission: admission::Admission,
    /// Streams that ended and whose last insight is not written yet.
    pub(super) departed: Mutex<HashMap<ProxyId, Arc<Proxy>>>,
    pub(super) moves: Mutex<moving::Moves>,
}
