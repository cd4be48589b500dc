//! Timeout. A timeout that no policy sets is off. On sidecars, MeshTimeout's defaults then replace
//! most of those of the cluster, as in Kuma.

use super::{Call, Legacy};
use crate::{
    policies::conf::duration,
    wire::resources::{Chain, ClusterItem, Protocol},
};
use envoy_types::pb::{envoy::config::route::v3::route::Action, google::protobuf::Duration};
use ikada_model::{
    GoDuration, Kind, Resource,
    kinds::timeout::{Conf, Timeout},
};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chain: Some(chain),
    cluster: Some(cluster),
    ..Legacy::of(Kind::Timeout)
};

fn conf(policy: Option<&Resource>) -> Conf {
    policy
        .and_then(|policy| policy.view::<Timeout>())
        .map(|spec| spec.conf.clone())
        .unwrap_or_default()
}

/// Envoy rejects a negative duration, and takes 0 for no timeout.
fn or_off(timeout: Option<GoDuration>) -> Option<Duration> {
    duration(Some(timeout.unwrap_or_default().max(GoDuration::ZERO)))
}

/// The timeout of a route, if the policy sets one.
pub(crate) fn of_request(policy: &Resource) -> Option<Duration> {
    duration(
        conf(Some(policy))
            .http?
            .request_timeout
            .filter(|timeout| timeout.nanos() > 0),
    )
}

fn chain(chain: &mut Chain, policy: Option<&Resource>, call: &Call<'_>) {
    let conf = conf(policy);
    let request = policy.and_then(of_request).or(or_off(None));
    for hcm in chain.hcms_mut() {
        hcm.manager
            .common_http_protocol_options
            .get_or_insert_default()
            .idle_timeout = or_off(conf.http.as_ref().and_then(|http| http.idle_timeout));
        hcm.manager.stream_idle_timeout =
            or_off(conf.stream_idle_timeout(call.protocol == Protocol::Grpc));
        for route in hcm.routes_mut() {
            if let Some(Action::Route(action)) = &mut route.action {
                action.timeout = request;
            }
        }
    }
    chain.tcp_proxies_mut().for_each(|tcp| {
        tcp.idle_timeout = or_off(conf.tcp.as_ref().and_then(|tcp| tcp.idle_timeout))
    });
}

/// Sets the timeouts of a cluster.
pub(crate) fn cluster(item: &mut ClusterItem, policy: Option<&Resource>, protocol: Protocol) {
    let conf = conf(policy);
    item.cluster.connect_timeout =
        duration(conf.connect_timeout.filter(|timeout| timeout.nanos() > 0))
            .or(item.cluster.connect_timeout);
    if protocol.is_http() {
        let options = item
            .http
            .get_or_insert_default()
            .common_http_protocol_options
            .get_or_insert_default();
        options.idle_timeout = or_off(conf.http.as_ref().and_then(|http| http.idle_timeout));
        options.max_stream_duration =
            duration(conf.max_stream_duration(protocol == Protocol::Grpc));
    }
}
