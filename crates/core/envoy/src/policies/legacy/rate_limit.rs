//! RateLimit. A server counts the requests of its clients. A client counts its own requests to an
//! ExternalService.

use super::{Call, Legacy, OnInbounds, added, sent_by, spec};
use crate::{
    policies::rate_limit as successor,
    wire::{
        encode::pack,
        resources::{Chain, ListenerItem},
    },
};
use envoy_types::pb::{envoy::config::route::v3::Route, google::protobuf::Any};
use ikada_model::{Kind, Resource, kinds::rate_limit::RateLimit};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    marks_requests: true,
    inbound: OnInbounds::Each(inbound),
    chain: Some(chain),
    ..Legacy::of(Kind::RateLimit)
};

/// The configuration of a route. `None` if the policy limits nothing.
fn limit(policy: &Resource) -> Option<Any> {
    let conf = &spec::<RateLimit>(policy)?.conf;
    let mut limit = successor::http_limit(&conf.successor())?;
    limit.response_headers_to_add = added(conf.headers(), successor::MAX_HEADERS);
    Some(pack(&limit))
}

/// Limits the requests of a route. Its listener needs the filter too.
pub(crate) fn route(route: &mut Route, policy: &Resource) {
    route
        .typed_per_filter_config
        .extend(limit(policy).map(|limit| (successor::HTTP_FILTER.to_owned(), limit)));
}

/// Adds a route for the policy's sources before the one that takes everything.
fn inbound(item: &mut ListenerItem, policy: &Resource) {
    let Some(limit) = limit(policy) else { return };
    for chain in &mut item.chains {
        successor::count_requests(chain);
        for host in chain
            .hcms_mut()
            .flat_map(|hcm| &mut hcm.routes.virtual_hosts)
        {
            let Some(mut route) = host.routes.last().cloned() else {
                continue;
            };
            route.r#match.get_or_insert_default().headers = sent_by(policy);
            route
                .typed_per_filter_config
                .insert(successor::HTTP_FILTER.to_owned(), limit.clone());
            crate::budget::copy_packed(&route);
            host.routes.insert(host.routes.len() - 1, route);
        }
    }
}

fn chain(chain: &mut Chain, policy: Option<&Resource>, call: &Call<'_>) {
    let Some(policy) = policy.filter(|policy| !call.by_egress && limit(policy).is_some()) else {
        return;
    };
    successor::count_requests(chain);
    let routes = chain.hcms_mut().flat_map(|hcm| hcm.routes_mut());
    routes
        .zip(call.is_external)
        .filter(|(_, is_external)| **is_external)
        .for_each(|(r, _)| route(r, policy));
}
