//! MeshTrafficPermission.

mod clients;
pub(crate) mod cross_mesh;
pub(super) mod matches;
mod requests;

use crate::{
    view::ProxyView,
    wire::{
        proto::sanitize,
        resources::{
            Chain, HTTP_RBAC, ListenerItem, NETWORK_RBAC, NetworkFilter, ProxyPart, ResourceSet,
            http_filter, network_filter,
        },
    },
};
use envoy_types::pb::{
    envoy::{
        config::rbac::v3::Rbac as Rules,
        extensions::filters::{
            http::rbac::v3::Rbac as HttpRbac, network::rbac::v3::Rbac as NetworkRbac,
        },
    },
    xds::r#type::matcher::v3::Matcher,
};
use ikada_message::message;
use ikada_model::{Kind, kinds::mesh_traffic_permission::AmbiguousSlashes};
use ikada_policy::{ClientRules, InboundRule, SubsetTag, TypedMatch, budget};

const POLICY: &str = "MeshTrafficPermission";

/// Access control of the TLS chains of inbound listeners. Without mTLS there is nothing to tell
/// clients apart by.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    if proxy.inbound_tls().is_none() || proxy.dataplane.is_builtin_gateway() {
        return;
    }
    let inbounds = set
        .listeners
        .values()
        .filter(|l| matches!(l.part, ProxyPart::Inbound(..)))
        .count();
    let room = clients::MAX_PRINCIPALS / inbounds.max(1);
    let nothing = ClientRules::default();
    for item in set.listeners.values_mut() {
        let ProxyPart::Inbound(key, protocol) = &item.part else {
            continue;
        };
        let by_match = rules.inbound.get(key).map_or(&[][..], |r| r.as_slice());
        let from = rules.from.get(key).map_or(&nothing, |r| r);
        // Where none of these speaks, the older kind decides on a proxy that has one.
        if set
            .older
            .iter()
            .any(|(kind, _)| *kind == Kind::TrafficPermission)
            && by_match.is_empty()
            && from.items().next().is_none()
        {
            continue;
        }
        let access = budget::temporary(|| access(proxy, by_match, from, room, protocol.is_http()));
        control(item, &access);
        if access.needs_sni {
            item.inspect_tls();
        }
    }
}

/// Opens an inbound, which denies everybody so far, to the sources of the TrafficPermission with
/// this name.
pub(super) fn allow_only(
    item: &mut ListenerItem,
    mesh: &str,
    name: &str,
    sources: impl Iterator<Item = Vec<SubsetTag>>,
) {
    let stat_prefix = format!("{}.", sanitize(&item.listener.name));
    let rbac = message!(NetworkRbac {
        rules: Some(clients::of_sources(mesh, name, sources)),
        stat_prefix,
    });
    for filter in item
        .chains
        .iter_mut()
        .flat_map(|c| &mut c.filters)
        .filter(|f| matches!(f, NetworkFilter::Other(f) if f.name == NETWORK_RBAC))
    {
        *filter = NetworkFilter::Other(Box::new(network_filter(NETWORK_RBAC, &rbac)));
    }
}

/// What the filters enforce, in one of two languages.
#[derive(Default)]
struct Access {
    rules: Option<Rules>,
    shadow_rules: Option<Rules>,
    matcher: Option<Matcher>,
    shadow_matcher: Option<Matcher>,
    needs_sni: bool,
    /// How paths are normalized, if some item has a condition on the path.
    paths: Option<AmbiguousSlashes>,
    /// Who stays out, whatever the others say.
    denied: Option<Rules>,
}

/// Where there are `rules`, and where the proxy has a MeshIdentity, `from` lets nobody in, and whom
/// it denies stays out.
fn access(
    proxy: &ProxyView<'_>,
    rules: &[InboundRule],
    from: &ClientRules,
    room: usize,
    is_http: bool,
) -> Access {
    let mesh = proxy.mesh_name;
    let membership = proxy.membership;
    if rules.is_empty() && !membership.has_identity() {
        let clients = clients::allowed(mesh, from, room);
        return Access {
            rules: Some(clients.allowed),
            shadow_rules: clients.shadow_denied,
            ..Access::default()
        };
    }
    let denied = clients::denied(mesh, from, room);
    // It speaks of tags, which only certificates of the mesh's CA have: of others it says nothing.
    let denied = if membership.has_bundle() {
        denied.map(|rules| clients::with_tags(mesh, membership.shares_domain, rules))
    } else {
        denied
    };
    Access {
        denied,
        ..matches::by_matches(mesh, rules, is_http, proxy.behaviour())
    }
}

fn control(item: &mut ListenerItem, access: &Access) {
    let stat_prefix = format!("{}.", sanitize(&item.listener.name));
    for chain in item.chains.iter_mut().filter(|c| c.is_tls()) {
        chain
            .filters
            .retain(|f| !matches!(f, NetworkFilter::Other(f) if f.name == NETWORK_RBAC));
        control_chain(chain, access, &stat_prefix);
    }
}

fn control_chain(chain: &mut Chain, access: &Access, stat_prefix: &str) {
    let filter = message!(HttpRbac {
        rules: access.rules.clone(),
        shadow_rules: access.shadow_rules.clone(),
        matcher: access.matcher.clone(),
        shadow_matcher: access.shadow_matcher.clone(),
    });
    let denied = access
        .denied
        .clone()
        .map(|rules| message!(HttpRbac { rules: Some(rules) }));
    // The last one that is put in front is the first that is asked.
    for http in std::iter::once(filter).chain(denied) {
        let mut is_http = false;
        for hcm in chain.hcms_mut() {
            hcm.manager
                .http_filters
                .insert(0, http_filter(HTTP_RBAC, &http));
            if let Some(slashes) = access.paths {
                requests::normalize_paths(hcm, slashes);
            }
            is_http = true;
        }
        if !is_http {
            let network = message!(NetworkRbac {
                rules: http.rules,
                shadow_rules: http.shadow_rules,
                matcher: http.matcher,
                shadow_matcher: http.shadow_matcher,
                stat_prefix: stat_prefix.to_owned(),
            });
            chain.filters.insert(
                0,
                NetworkFilter::Other(Box::new(network_filter(NETWORK_RBAC, &network))),
            );
        }
    }
}
