//! What policies do on the listener of a Dataplane that is a zone proxy. To most of them each of its chains is an inbound.

use super::{access_log, fault_injection, rate_limit, timeout, trace, traffic_permission};
use crate::{
    destination::SidecarView,
    wire::resources::{Chain, ListenerItem, Protocol, ProxyPart, ResourceSet},
};
use ikada_model::Kind;
use ikada_policy::{InboundKey, InboundRule, Matched, TypedMatch, budget};
use std::sync::Arc;

/// Edits a listener, which rules know by this key.
pub(crate) fn edit(proxy: &SidecarView<'_>, item: &mut ListenerItem, key: &InboundKey, matched: &Matched) {
    budget::for_kind(Kind::MeshAccessLog, || access_log::zone_listener(proxy, &mut item.chains, key, matched.of(Kind::MeshAccessLog)));
    budget::for_kind(Kind::MeshTrace, || trace::zone_listener(proxy, &mut item.chains, matched.of(Kind::MeshTrace)));
    for mut chain in std::mem::take(&mut item.chains) {
        let [limits, timeouts] = [Kind::MeshRateLimit, Kind::MeshTimeout].map(|kind| of_chain(matched.of(kind), key, &chain));
        let protocol = if chain.hcms_mut().next().is_some() { Protocol::Http } else { Protocol::Tcp };
        let (mut set, is_read) = (ResourceSet::default(), chain.is_tls());
        set.add_listener(ListenerItem { listener: item.listener.clone(), chains: vec![chain], part: ProxyPart::Inbound(key.clone(), protocol) });
        if is_read {
            let by_match = TypedMatch { inbound: matched.of(Kind::MeshFaultInjection).inbound.clone(), ..TypedMatch::default() };
            budget::for_kind(Kind::MeshFaultInjection, || fault_injection::own(proxy, &mut set, &by_match));
        }
        limits.iter().for_each(|rules| budget::for_kind(Kind::MeshRateLimit, || rate_limit::own(proxy, &mut set, rules)));
        timeouts.iter().for_each(|rules| budget::for_kind(Kind::MeshTimeout, || timeout::own(proxy, &mut set, rules)));
        if is_read {
            budget::for_kind(Kind::MeshTrafficPermission, || traffic_permission::own(proxy, &mut set, matched.of(Kind::MeshTrafficPermission)));
        }
        item.chains.extend(set.listeners.into_values().flat_map(|inbound| inbound.chains));
    }
}

/// The rules as they are for one chain: those that name its SNI and no client are about all its traffic, and stronger than those that name nothing.
fn of_chain(matched: &TypedMatch, key: &InboundKey, chain: &Chain) -> Option<TypedMatch> {
    let (all, names) = (matched.inbound.get(key)?, &chain.filter_chain_match.as_ref()?.server_names);
    budget::steps(2 * all.len());
    let mut rules: Vec<InboundRule> =
        all.iter().filter(|r| r.r#match.as_ref().is_none_or(|m| m.spiffe_id.is_some() && chain.is_tls())).cloned().collect();
    let names_chain =
        |r: &&InboundRule| r.r#match.as_ref().is_some_and(|m| m.spiffe_id.is_none() && m.sni.iter().any(|sni| names.contains(&sni.value)));
    let of_sni: Vec<InboundRule> = all.iter().filter(names_chain).map(|r| InboundRule { r#match: None, ..r.clone() }).collect();
    // What is read of a list is remembered by its address, so one that stays as it is is not copied.
    let is_same = of_sni.is_empty() && rules.len() == all.len();
    rules.extend(of_sni);
    let rules = if is_same { all.clone() } else { Arc::new(rules) };
    (!rules.is_empty()).then(|| TypedMatch { inbound: [(key.clone(), rules)].into(), ..TypedMatch::default() })
}
