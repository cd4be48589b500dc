//! What policies do on the listener of a Dataplane that is a zone proxy. To most of them each of
//! its chains is an inbound.

use super::{OnZoneListeners, POLICIES};
use crate::{
    view::ProxyView,
    wire::resources::{Chain, ListenerItem, Protocol, ProxyPart, ResourceSet},
};
use ikada_policy::{InboundKey, InboundRule, Matched, TypedMatch, budget};
use std::{borrow::Cow, sync::Arc};

/// Edits a listener, which rules know by this key.
pub(crate) fn edit(
    proxy: &ProxyView<'_>,
    item: &mut ListenerItem,
    key: &InboundKey,
    matched: &Matched,
) {
    for policy in POLICIES {
        if let OnZoneListeners::Edits(edit) = policy.zone_listener {
            budget::for_kind(policy.kind, || {
                edit(proxy, &mut item.chains, key, matched.of(policy.kind))
            });
        }
    }
    for mut chain in std::mem::take(&mut item.chains) {
        let edits: Vec<_> = POLICIES
            .iter()
            .filter_map(|policy| match policy.zone_listener {
                OnZoneListeners::AsInbounds(rules) => Some((
                    policy.kind,
                    policy.own?,
                    rules(matched.of(policy.kind), key, &chain)?,
                )),
                OnZoneListeners::Nothing | OnZoneListeners::Edits(_) => None,
            })
            .collect();
        let protocol = if chain.hcms_mut().next().is_some() {
            Protocol::Http
        } else {
            Protocol::Tcp
        };
        let mut set = ResourceSet::default();
        set.add_listener(ListenerItem {
            listener: item.listener.clone(),
            chains: vec![chain],
            part: ProxyPart::Inbound(key.clone(), protocol),
        });
        for (kind, edit, rules) in edits {
            budget::for_kind(kind, || edit(proxy, &mut set, &rules));
        }
        item.chains.extend(
            set.listeners
                .into_values()
                .flat_map(|inbound| inbound.chains),
        );
    }
}

/// All rules, for a chain that terminates TLS and so knows its client.
pub(super) fn if_terminated<'m>(
    matched: &'m TypedMatch,
    _: &InboundKey,
    chain: &Chain,
) -> Option<Cow<'m, TypedMatch>> {
    chain.is_tls().then_some(Cow::Borrowed(matched))
}

/// The same without `from`.
pub(super) fn rules_if_terminated<'m>(
    matched: &'m TypedMatch,
    _: &InboundKey,
    chain: &Chain,
) -> Option<Cow<'m, TypedMatch>> {
    chain.is_tls().then(|| {
        Cow::Owned(TypedMatch {
            inbound: matched.inbound.clone(),
            ..TypedMatch::default()
        })
    })
}

/// The rules as they are for one chain: those that name its SNI and no client are about all its
/// traffic, and stronger than those that name nothing.
pub(super) fn of_chain<'m>(
    matched: &'m TypedMatch,
    key: &InboundKey,
    chain: &Chain,
) -> Option<Cow<'m, TypedMatch>> {
    let all = matched.inbound.get(key)?;
    let names = &chain.filter_chain_match.as_ref()?.server_names;
    budget::steps(2 * all.len());
    let mut rules: Vec<InboundRule> = all
        .iter()
        .filter(|r| {
            r.r#match
                .as_ref()
                .is_none_or(|m| m.spiffe_id.is_some() && chain.is_tls())
        })
        .cloned()
        .collect();
    let names_chain = |r: &&InboundRule| {
        r.r#match.as_ref().is_some_and(|m| {
            m.spiffe_id.is_none() && m.sni.iter().any(|sni| names.contains(&sni.value))
        })
    };
    let of_sni: Vec<InboundRule> = all
        .iter()
        .filter(names_chain)
        .map(|r| InboundRule {
            r#match: None,
            ..r.clone()
        })
        .collect();
    // What is read of a list is remembered by its address, so one that stays as it is is not
    // copied.
    let is_same = of_sni.is_empty() && rules.len() == all.len();
    rules.extend(of_sni);
    let rules = if is_same {
        all.clone()
    } else {
        Arc::new(rules)
    };
    (!rules.is_empty()).then(|| {
        Cow::Owned(TypedMatch {
            inbound: [(key.clone(), rules)].into(),
            ..TypedMatch::default()
        })
    })
}
