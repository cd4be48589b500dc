//! Retry. It goes on the virtual host, so the retries that a MeshRetry puts on a route take its
//! place.

use super::{Call, ChosenBy, Legacy, spec};
use crate::{
    policies::{conf::wrapped, retry as successor},
    wire::resources::{Chain, Protocol},
};
use envoy_types::pb::{envoy::config::route::v3::RetryPolicy, google::protobuf::UInt32Value};
use ikada_model::{
    Kind, Resource,
    kinds::retry::{HttpRetryOn, Retry},
};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chosen: ChosenBy::RoutedService,
    chain: Some(chain),
    ..Legacy::of(Kind::Retry)
};

/// The retries of requests. As in Kuma, there are none for the protocol `http2`.
pub(crate) fn policy(policy: &Resource, protocol: Protocol) -> Option<RetryPolicy> {
    let conf = &spec::<Retry>(policy)
        .filter(|_| protocol != Protocol::Http2)?
        .conf;
    let mut retries = successor::policy(protocol, &conf.successor())?;
    // The successor's conditions are not quite Envoy's, and these are.
    let conditions: Vec<&str> = match (&conf.http, &conf.grpc) {
        (Some(http), _) if protocol == Protocol::Http && !http.retry_on.is_empty() => {
            let lacks_codes = !http.retriable_status_codes.is_empty()
                && !http.retry_on.contains(&HttpRetryOn::RetriableStatusCodes);
            http.retry_on
                .iter()
                .copied()
                .chain(lacks_codes.then_some(HttpRetryOn::RetriableStatusCodes))
                .map(|failure| failure.names().0)
                .collect()
        }
        (_, Some(grpc)) if protocol == Protocol::Grpc => grpc
            .retry_on
            .iter()
            .map(|status| status.names().0)
            .collect(),
        _ => Vec::new(),
    };
    if !conditions.is_empty() {
        retries.retry_on = conditions.join(",");
    }
    Some(retries)
}

/// The most attempts to open a TCP connection.
pub(crate) fn connect_attempts(policy: &Resource) -> Option<UInt32Value> {
    wrapped(
        policy
            .view::<Retry>()?
            .conf
            .tcp
            .as_ref()
            .map(|tcp| tcp.max_connect_attempts)
            .filter(|attempts| *attempts > 0),
    )
}

fn chain(chain: &mut Chain, retry: Option<&Resource>, call: &Call<'_>) {
    let Some(retry) = retry else { return };
    chain
        .hcms_mut()
        .flat_map(|hcm| &mut hcm.routes.virtual_hosts)
        .for_each(|host| host.retry_policy = policy(retry, call.protocol));
    chain
        .tcp_proxies_mut()
        .for_each(|tcp| tcp.max_connect_attempts = connect_attempts(retry));
}
