//! Settings of zone ingresses and egresses.

use super::{TokenKeys, load::Values};
use anyhow::Result;
use std::time::Duration;

/// Zone ingresses and egresses.
#[derive(Clone, Debug, Default)]
pub struct ZoneProxies {
    /// They must bring a zone token.
    pub require_token: bool,
    /// Keys of those tokens.
    pub token_keys: TokenKeys,
    /// Offline ones are deleted after this.
    pub cleanup_age: Duration,
    /// Least time between two updates of `availableServices` in which only numbers of instances
    /// differ.
    pub update_interval: Duration,
    /// Beginnings of the tags that other zones are told; none = all tags.
    pub tag_filters: Vec<String>,
}

impl ZoneProxies {
    pub(super) fn read(v: &mut Values, require_token: bool) -> Result<ZoneProxies> {
        Ok(ZoneProxies {
            require_token,
            token_keys: TokenKeys::read(v, "dpServer.authn.zoneProxy.zoneToken", false)?,
            cleanup_age: v.duration("runtime.universal.zoneResourceCleanupAge")?,
            update_interval: v.duration("multizone.zone.ingressUpdateInterval")?,
            tag_filters: v.list("experimental.ingressTagFilters").unwrap_or_default(),
        })
    }
}
