//! What a rule of a MeshHTTPRoute can have beyond Kuma's fields, for gateways and sidecars alike.

use ikada_model::{
    BackendRef,
    kinds::mesh_http_route::{
        Filter, FilterType, GatewayApi, HeaderModifier, HttpBackendRef, Retry, RuleConf, Timeouts,
    },
};
use std::collections::HashSet;

/// The shares of a rule's branches add up to this number.
const MILLION: u64 = 1_000_000;

/// The fields of a rule that only Ikada has.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleOptions {
    /// They override the policies.
    pub timeouts: Timeouts,
    /// It replaces the policies.
    pub retry: Option<Retry>,
    /// It is set if the rule follows Gateway API.
    pub gateway_api: Option<GatewayApi>,
    /// It is empty unless a backend has filters.
    pub branches: Vec<Branch>,
}

/// One backend of a rule that gets Envoy routes of its own, because a weighted cluster cannot
/// rewrite a path.
#[derive(Clone, Debug, PartialEq)]
pub struct Branch {
    /// The backend.
    pub backend: BackendRef,
    /// Its own filters.
    pub filters: Vec<Filter>,
    /// The millionths of the requests that it and the earlier branches get. The last branch has
    /// `None`, and gets the rest.
    pub threshold: Option<u32>,
}

impl RuleOptions {
    /// Reads them from a rule.
    pub fn of(conf: &RuleConf) -> RuleOptions {
        RuleOptions {
            timeouts: conf.timeouts.unwrap_or_default(),
            retry: conf.retry.clone(),
            gateway_api: conf.gateway_api.clone(),
            branches: branches(conf.backend_refs.as_deref().unwrap_or_default()),
        }
    }

    /// Whether the backends understand HTTP/2, whatever their ports say.
    pub fn has_http2(&self) -> bool {
        self.gateway_api.as_ref().is_some_and(GatewayApi::has_http2)
    }

    /// Whether the rule wants 404 for the requests that no rule matches.
    pub fn rejects_unmatched(&self) -> bool {
        let conf = self.gateway_api.as_ref();
        conf.is_some_and(|conf| conf.reject_unmatched == Some(true))
    }

    /// Decides between rules of Gateway API that match equally well. The lowest wins.
    pub fn rank(&self) -> Option<&str> {
        self.gateway_api.as_ref()?.rank.as_deref()
    }
}

fn branches(backends: &[HttpBackendRef]) -> Vec<Branch> {
    if backends.iter().all(|backend| backend.filters.is_none()) {
        return Vec::new();
    }
    // Each branch keeps the weight of its backend, so the proxy still decides what 0 for all means.
    let are_equal = backends.iter().all(|one| one.reference.weight() == 0);
    let weight = |one: &HttpBackendRef| u64::from(one.reference.weight()) + u64::from(are_equal);
    let total: u64 = backends.iter().map(weight).sum();
    let mut reached: u64 = 0;
    let branch = |backend: &HttpBackendRef| {
        reached += weight(backend);
        let threshold = u32::try_from(reached.saturating_mul(MILLION) / total);
        Branch {
            backend: backend.reference.clone(),
            filters: backend.filters.iter().flatten().map(Filter::from).collect(),
            threshold: threshold.ok().filter(|_| reached < total),
        }
    };
    let used = backends.iter().filter(|backend| weight(backend) > 0);
    used.map(branch).collect()
}

impl Branch {
    /// Returns the filters of the rule, followed by its own.
    pub fn filters_after(&self, of_rule: &[Filter]) -> Vec<Filter> {
        let mut all = [of_rule, self.filters.as_slice()].concat();
        let (earlier, own) = all.split_at_mut(of_rule.len());
        // Envoy removes headers first, so the rule must not add what a backend removes.
        for kind in [
            FilterType::RequestHeaderModifier,
            FilterType::ResponseHeaderModifier,
        ] {
            let removed: HashSet<String> = modifiers(own, kind)
                .flat_map(|modifier| modifier.remove.iter().flatten())
                .map(|name| name.to_ascii_lowercase())
                .collect();
            for modifier in modifiers(earlier, kind) {
                for headers in modifier.set.iter_mut().chain(&mut modifier.add) {
                    headers.retain(|header| !removed.contains(&header.name));
                }
            }
        }
        all
    }
}

fn modifiers(
    filters: &mut [Filter],
    kind: FilterType,
) -> impl Iterator<Item = &mut HeaderModifier> {
    filters.iter_mut().filter_map(move |filter| match kind {
        _ if filter.filter_type != kind => None,
        FilterType::RequestHeaderModifier => filter.request_header_modifier.as_mut(),
        _ => filter.response_header_modifier.as_mut(),
    })
}
