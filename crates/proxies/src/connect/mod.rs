//! How proxies come and go.

pub(crate) mod admission;
pub(crate) mod auth;
pub(crate) mod departure;
pub(crate) mod enrollment;
pub(crate) mod grant;
pub(crate) mod metadata;
pub(crate) mod moving;
pub(crate) mod namesake;
pub(crate) mod open;
pub(crate) mod registration;
pub(crate) mod required;
mod revocation;
pub(crate) mod session;
mod verified;
mod zone_proxy;

use super::{Proxy, ProxyId};
use ikada_config::TokenKeys;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};

/// What is known of proxies that come and go.
pub(crate) struct Connect {
    pub(super) keys: auth::KeyCache,
    pub(super) metadata: metadata::MetadataTable,
    pub(super) registrations: Arc<registration::Registrations>,
    pub(super) admission: admission::Admission,
    /// Streams that ended and whose last insight is not written yet.
    pub(super) departed: Mutex<HashMap<ProxyId, Arc<Proxy>>>,
    pub(super) moves: Mutex<moving::Moves>,
}

impl Connect {
    pub(super) fn new(keys: TokenKeys) -> Connect {
        Connect {
            keys: auth::KeyCache::new(keys),
            metadata: metadata::MetadataTable::default(),
            registrations: Arc::default(),
            admission: admission::Admission::default(),
            departed: Mutex::default(),
            moves: Mutex::default(),
        }
    }
}
