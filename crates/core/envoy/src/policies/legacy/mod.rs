//! The policies that are older than `targetRef`. Each is the `predecessor` in its successor's row
//! of [`POLICIES`], and applies before it.
//!
//! They are not merged: one policy of each kind wins for a proxy, an inbound or an outbound. Those
//! on outbounds apply only in a mesh that has a TrafficRoute (see [`outbound`]). Where the result
//! is the same, a module converts the conf and calls the successor's code.

pub(crate) mod circuit_breaker;
pub(super) mod fault_injection;
pub(crate) mod health_check;
pub(crate) mod log;
pub(crate) mod outbound;
pub(crate) mod rate_limit;
pub(crate) mod retry;
pub(super) mod route;
pub(crate) mod timeout;
pub(crate) mod trace;
pub(super) mod traffic_permission;

use super::{POLICIES, Reporter};
use crate::{
    view::ProxyView,
    wire::{
        headers,
        naming::SENDER,
        proto::safe_regex,
        resources::{Chain, ClusterItem, ListenerItem, Protocol, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::{HeaderValueOption, header_value_option::HeaderAppendAction},
    route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
};
use ikada_message::message;
use ikada_model::{Kind, Mesh, Resource, Tags};
use ikada_policy::{
    InboundKey, SubsetTag, budget,
    legacy::{all_for_inbound, best_for_inbound, sources},
};

/// A kind of legacy policies, and what it does to a proxy.
pub(super) struct Legacy {
    pub(super) kind: Kind,
    /// While a mesh has one, requests say who sends them.
    pub(super) marks_requests: bool,
    /// Edits a listener that takes traffic for a server.
    inbound: OnInbounds,
    /// What decides which policy applies to an outbound.
    chosen: ChosenBy,
    /// Edits the filter chain of an outbound, also when no policy applies.
    chain: Option<fn(&mut Chain, Option<&Resource>, &Call<'_>)>,
    /// The same for a cluster that it leads to.
    cluster: Option<fn(&mut ClusterItem, Option<&Resource>, Protocol)>,
}

enum OnInbounds {
    Nothing,
    /// The policy with the closest destination applies.
    Best(fn(&ProxyView<'_>, &mut ListenerItem, &Resource) -> bool),
    /// Every policy applies, once for each destination that matches.
    Each(fn(&mut ListenerItem, &Resource)),
}

#[derive(Clone, Copy, PartialEq)]
enum ChosenBy {
    /// The service that the outbound names.
    Outbound,
    /// The service that the traffic is routed to.
    RoutedService,
    /// The proxy alone.
    Proxy,
}

impl Legacy {
    /// A kind without hooks.
    pub(super) const fn of(kind: Kind) -> Legacy {
        Legacy {
            kind,
            marks_requests: false,
            inbound: OnInbounds::Nothing,
            chosen: ChosenBy::Outbound,
            chain: None,
            cluster: None,
        }
    }
}

/// An outbound as a legacy policy sees it.
struct Call<'a> {
    mesh: &'a Mesh,
    service: &'a str,
    /// The protocol that all its destinations have in common.
    protocol: Protocol,
    /// For each route, whether it leads to an ExternalService.
    is_external: &'a [bool],
    /// An egress takes the traffic to ExternalServices.
    by_egress: bool,
    /// The proxy, if it logs or traces.
    reporter: Option<&'a Reporter>,
}

/// The legacy kinds that generation reads.
pub fn kinds() -> impl Iterator<Item = Kind> {
    rows().map(|legacy| legacy.kind)
}

pub(super) fn rows() -> impl Iterator<Item = &'static Legacy> {
    POLICIES.iter().filter_map(|policy| policy.predecessor)
}

/// Edits the listeners of inbounds, and notes for the successors where it did.
pub(crate) fn edit_inbounds(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let networking = &proxy.dataplane.networking;
    edit_servers(proxy, set, |key| {
        let inbound = networking
            .inbound
            .iter()
            .rfind(|i| i.port == key.port && networking.inbound_address(i) == key.address)?;
        Some(&inbound.tags)
    });
    trace::inbounds(proxy, set);
}

/// The same for whatever takes traffic for a server with tags: an inbound, or an ExternalService on
/// an egress.
pub(super) fn edit_servers<'t>(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    tags_of: impl Fn(&InboundKey) -> Option<&'t Tags>,
) {
    let charge = |policy: &Resource| budget::steps(1 + policy.spec.text().len() / 128);
    let all = |kind| {
        proxy
            .world
            .list_in(kind, proxy.mesh_name)
            .map(|policy| &**policy)
            .inspect(|policy| charge(policy))
    };
    for item in set.listeners.values_mut() {
        let ProxyPart::Inbound(key, _) = item.part.clone() else {
            continue;
        };
        let Some(tags) = tags_of(&key) else { continue };
        for legacy in rows() {
            let applied = budget::for_kind(legacy.kind, || match legacy.inbound {
                OnInbounds::Nothing => false,
                OnInbounds::Best(edit) => best_for_inbound(all(legacy.kind), tags)
                    .is_some_and(|policy| edit(proxy, item, policy)),
                OnInbounds::Each(edit) => {
                    let policies = all_for_inbound(all(legacy.kind), tags);
                    policies.iter().for_each(|policy| edit(item, policy));
                    !policies.is_empty()
                }
            });
            if applied {
                set.older.insert((legacy.kind, key.clone()));
            }
        }
    }
}

fn subset(tags: &Tags) -> Vec<SubsetTag> {
    tags.iter()
        .map(|(key, value)| SubsetTag {
            key: key.clone(),
            value: value.clone(),
            not: false,
        })
        .collect()
}

/// Matches the requests of any of a policy's sources.
#[expect(deprecated, reason = "the field that Kuma writes")]
fn sent_by(policy: &Resource) -> Vec<HeaderMatcher> {
    let each: Vec<String> = sources(policy)
        .map(|tags| super::fault_injection::regex(&subset(tags).iter().collect::<Vec<_>>()))
        .collect();
    let regex = if each.len() == 1 {
        each.concat()
    } else {
        format!("({})", each.join("|"))
    };
    let specifier = HeaderMatchSpecifier::SafeRegexMatch(safe_regex(&regex));
    vec![message!(HeaderMatcher {
        name: SENDER.to_owned(),
        header_match_specifier: Some(specifier),
    })]
}

/// Headers to add, in the order in which they are written. Each has a name, a value, and whether it
/// is appended.
fn added<'a>(
    all: impl Iterator<Item = (&'a str, &'a str, bool)>,
    most: usize,
) -> Vec<HeaderValueOption> {
    let action = |append| {
        if append {
            HeaderAppendAction::AppendIfExistsOrAdd
        } else {
            HeaderAppendAction::OverwriteIfExistsOrAdd
        }
    };
    all.filter_map(|(name, value, append)| headers::option(name, value, action(append)))
        .take(most)
        .collect()
}

/// The typed spec of a policy, charged as a copy.
fn spec<V: ikada_model::View>(policy: &Resource) -> Option<&V> {
    budget::bytes(2 * policy.spec.text().len());
    policy.view()
}
