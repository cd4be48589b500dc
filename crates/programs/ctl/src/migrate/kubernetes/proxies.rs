//! Lists the proxies that a control plane knows, and the Pods in which they run.

use super::{cluster::Cluster, tunnel::ControlPlaneApi};
use crate::base::lenient;
use anyhow::Result;
use ikada_model::{ProxyId, ProxyKind};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

const PAGE_SIZE: usize = 500;
/// Pages overlap, so that a deletion between two of them hides no other proxy.
const PAGE_STEP: usize = 450;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyOverview {
    mesh: String,
    name: String,
    dataplane_insight: Option<StreamInsight>,
    zone_ingress_insight: Option<StreamInsight>,
    zone_egress_insight: Option<StreamInsight>,
}

impl ProxyOverview {
    pub fn into_insight(self) -> StreamInsight {
        let of_zone_proxy = self.zone_ingress_insight.or(self.zone_egress_insight);
        self.dataplane_insight.or(of_zone_proxy).unwrap_or_default()
    }
}

/// The insight of a proxy or a zone.
#[derive(Default, Deserialize)]
pub struct StreamInsight {
    subscriptions: Vec<StreamTimes>,
    /// The node metadata of a proxy.
    pub metadata: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StreamTimes {
    connect_time: Option<String>,
    disconnect_time: Option<String>,
}

impl StreamInsight {
    pub fn is_online(&self) -> bool {
        let mut streams = self.subscriptions.iter();
        streams.any(|it| it.connect_time.is_some() && it.disconnect_time.is_none())
    }
}

#[derive(Default, Deserialize)]
struct OverviewPage {
    items: Vec<ProxyOverview>,
}

/// Returns whether each proxy is online. The ingresses of other zones are offline.
pub async fn list(api: &impl ControlPlaneApi) -> Result<BTreeMap<ProxyId, bool>> {
    let mut all = BTreeMap::new();
    for kind in ProxyKind::ALL {
        let collection = kind.resource().descriptor().path;
        for offset in (0_usize..).step_by(PAGE_STEP) {
            let path = format!("/{collection}/_overview?size={PAGE_SIZE}&offset={offset}");
            let page: OverviewPage = lenient::read(&api.get(&path).await?);
            let is_last = page.items.len() < PAGE_SIZE;
            for overview in page.items {
                let id = ProxyId {
                    kind,
                    mesh: overview.mesh.as_str().into(),
                    name: overview.name.as_str().into(),
                };
                all.insert(id, overview.into_insight().is_online());
            }
            if is_last {
                break;
            }
        }
    }
    Ok(all)
}

/// The phase of each Pod that has not ended and is not being deleted, by `NAME.NAMESPACE`, which
/// is also the name of its proxy.
pub struct LivePods(BTreeMap<String, String>);

impl LivePods {
    pub async fn read(cluster: &Cluster) -> Result<LivePods> {
        let format = "--output=jsonpath={range .items[*]}{.metadata.name}.{.metadata.namespace} \
                      {.status.phase} {.metadata.deletionTimestamp}{'\\n'}{end}";
        let text = cluster
            .run(&["get", "pods", "--all-namespaces", format])
            .await?;
        let mut phases = BTreeMap::new();
        for line in text.lines() {
            if let [name, phase] = line.split_whitespace().collect::<Vec<_>>()[..]
                && !matches!(phase, "Succeeded" | "Failed")
            {
                phases.insert(name.to_owned(), phase.to_owned());
            }
        }
        Ok(LivePods(phases))
    }

    pub fn has(&self, proxy: &ProxyId) -> bool {
        self.0.contains_key(&*proxy.name)
    }

    pub fn runs(&self, proxy: &ProxyId) -> bool {
        self.0.get(&*proxy.name).is_some_and(|it| it == "Running")
    }
}
