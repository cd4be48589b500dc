//! Turns away the sidecars of other clusters. They would obey a rejection, or take the
//! configuration of an empty mesh. This answer is an outage for them instead.

use crate::listen::{Reply, text_reply};
use http::{HeaderMap, StatusCode, header::AUTHORIZATION};
use ikada_api_types::incarnation::{self, Incarnation};
use ikada_cluster::ClusterNode;
use ikada_proxies::Proxies;

/// Returns the answer to a request that names a cluster for which this one must not answer.
pub(super) async fn answer(
    headers: &HeaderMap,
    cluster: &ClusterNode,
    proxies: &Proxies,
) -> Option<Reply> {
    let named = Incarnation::from_header(headers.get(incarnation::HEADER)?.as_bytes())?;
    let own = cluster.incarnation()?;
    let token = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok());

    let reason = if own.is_replaced_by(&named) {
        format!(
            "its cluster {} was replaced by the cluster {}; to use the old one again, run \
             `ikadactl cluster recover` on it\n",
            own.cluster, named.cluster
        )
    } else if own.lineage != named.lineage && !proxies.recognizes_credential(token).await {
        format!(
            "its cluster {} does not have the data of the proxy's cluster {}. Restore a backup \
             there. To move the proxy instead, restart it with an empty --state-dir\n",
            own.cluster, named.cluster
        )
    } else {
        return None;
    };

    tracing::debug!(
        cluster = named.cluster,
        "turned away a proxy of another cluster"
    );
    Some(text_reply(StatusCode::MISDIRECTED_REQUEST, reason))
}
