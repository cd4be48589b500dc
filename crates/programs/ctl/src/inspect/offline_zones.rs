//! On a global, the insight of a proxy stays as it was when its zone went offline.

use crate::base::client::{Client, has_seen_stale_zones};
use ikada_api_types::{
    health::MeshHealth,
    overview::Overview,
    zone::{AboutZones, StaleCause},
};
use std::collections::BTreeSet;

/// The zones that are not connected to their global.
#[derive(Default)]
pub struct OfflineZones(pub(super) BTreeSet<String>);

impl OfflineZones {
    /// Asks a health endpoint, if an earlier answer has named a stale zone. A user who may not ask
    /// has the warning of that answer.
    pub async fn read(client: &Client, path: &str) -> OfflineZones {
        if !has_seen_stale_zones() {
            return OfflineZones::default();
        }
        let answer = client.get(path).await.and_then(|it| it.ok()?.decode());
        let stale = answer.map_or_else(|_| Vec::new(), |it: AboutZones<MeshHealth>| it.stale_zones);
        let offline = stale
            .into_iter()
            .filter(|zone| matches!(zone.cause, StaleCause::Offline | StaleCause::NeverConnected));
        OfflineZones(offline.map(|stale| stale.zone).collect())
    }

    /// The status of a proxy whose insight gives `reported`.
    pub fn status(&self, proxy: &Overview, reported: &'static str) -> &'static str {
        if self.0.contains(proxy.zone_name()) {
            "Unknown"
        } else {
            reported
        }
    }
}
