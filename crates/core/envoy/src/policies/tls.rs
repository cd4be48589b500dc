//! MeshTLS: whether inbounds take plain text, and which TLS versions and ciphers the mesh speaks.

use super::conf;
use crate::{
    parts::{
        inbound::{accept_plain, refuse_plain},
        plain_text,
        transparent::{Transparent, add_idle_passthrough, inbound_chains},
    },
    view::ProxyView,
    wire::{
        resources::{Chain, ProxyPart, ResourceSet},
        tls::Limits,
    },
};
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::tls_parameters::TlsProtocol;
use ikada_model::{
    Kind,
    kinds::mesh_tls::{Cipher, Conf, Version, VersionRange},
    mesh::TlsMode,
};
use ikada_policy::{
    InboundKey, InboundRule, Matched, TypedMatch, budget,
    inbound::inbound_rules,
    plain_text::{AddressRules, mode_of_rules},
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// Edits inbounds, what redirected traffic to undeclared ports meets, and clusters that lead into
/// the mesh.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    let decides = proxy.membership.has_identity()
        || rules.inbound.values().any(|r| !r.is_empty()) && proxy.inbound_tls().is_some();
    if decides
        && set
            .listeners
            .values()
            .any(|l| matches!(l.part, ProxyPart::Inbound(..)))
    {
        add_idle_passthrough(proxy, set, &strict_ports(proxy, rules));
    }
    if rules.policies.is_empty() {
        return;
    }
    let limits = limits(rules);
    for item in set.listeners.values_mut() {
        let ProxyPart::Inbound(key, _) = &item.part else {
            continue;
        };
        match chosen_mode(rules, key) {
            Some(TlsMode::Permissive) => accept_plain(item),
            Some(TlsMode::Strict) if !plain_text::has_permissive_form(proxy) => refuse_plain(item),
            Some(TlsMode::Strict) | None => {}
        }
        item.chains
            .iter_mut()
            .filter_map(|c| c.transport_socket.as_mut())
            .for_each(|s| limits.apply(s));
    }
    set.clusters
        .values_mut()
        .filter_map(|c| c.cluster.transport_socket.as_mut())
        .for_each(|s| limits.apply(s));
    for name in ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("inbound", family)) {
        if let Some(item) = set.listeners.get_mut(&name) {
            item.chains = inbound_chains(proxy, &name, &strict_ports(proxy, rules));
        }
    }
}

/// Gives the permissive form to the strict inbounds to which a permission admits an address.
pub(super) fn admit_addresses(proxy: &ProxyView<'_>, set: &mut ResourceSet, matched: &Matched) {
    if proxy.inbound_tls().is_none() || plain_text::has_permissive_form(proxy) {
        return;
    }
    budget::for_kind(Kind::MeshTrafficPermission, || {
        for item in set.listeners.values_mut() {
            if let ProxyPart::Inbound(key, _) = &item.part
                && plain_text::admits_callers(proxy, item, &address_rules(matched, key))
            {
                accept_plain(item);
            }
        }
    });
}

/// Closes the ports of inbounds to denied sources also at the addresses that have no inbound. The
/// same application usually listens there.
pub(super) fn deny_at_other_addresses(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
) {
    let names = ["ipv4", "ipv6"].map(|family| proxy.naming.passthrough("inbound", family));
    if proxy.inbound_tls().is_none()
        || !set.listeners.contains_key(&names[0])
        || !matches!(Transparent::of(proxy), Ok(Some(_)))
    {
        return;
    }

    budget::for_kind(Kind::MeshTrafficPermission, || {
        let mut by_port = BTreeMap::<u32, Vec<IpNet>>::new();
        for (key, rules) in matched.of(Kind::MeshTrafficPermission).inbound.iter() {
            for (range, _) in AddressRules::of(rules).denied {
                by_port.entry(key.port).or_default().push(range);
            }
        }

        for name in &names {
            if let Some(passthrough) = set.listeners.get_mut(name) {
                for (port, denied) in &by_port {
                    plain_text::deny_passing(passthrough, *port, denied);
                }
            }
        }
    });
}

/// Limits the plain text of the inbounds that have the permissive form. It follows all other edits.
pub(crate) fn finish_inbounds(proxy: &ProxyView<'_>, set: &mut ResourceSet, matched: &Matched) {
    for item in set.listeners.values_mut() {
        if let ProxyPart::Inbound(key, _) = &item.part
            && !item.chains.iter().all(Chain::is_tls)
            && let Some(mode) = mode(proxy, matched.of(Kind::MeshTLS), key)
        {
            let port = key.port;
            let rules = address_rules(matched, key);
            budget::for_kind(Kind::MeshTrafficPermission, || {
                plain_text::limit_sources(proxy, item, port, mode, &rules);
            });
        }
    }
}

fn address_rules(matched: &Matched, inbound: &InboundKey) -> AddressRules {
    let rules = matched.of(Kind::MeshTrafficPermission).inbound.get(inbound);
    rules.map(|it| AddressRules::of(it)).unwrap_or_default()
}

/// The mode of an inbound. It is `None` without mTLS.
fn mode(proxy: &ProxyView<'_>, rules: &TypedMatch, inbound: &InboundKey) -> Option<TlsMode> {
    let of_mesh = proxy.inbound_tls()?;
    Some(chosen_mode(rules, inbound).unwrap_or(of_mesh))
}

fn conf(rules: &[InboundRule]) -> Conf {
    InboundRule::all_traffic(rules)
        .as_deref()
        .map(conf::read)
        .unwrap_or_default()
}

/// The mode that MeshTLS policies set for an inbound.
fn chosen_mode(rules: &TypedMatch, inbound: &InboundKey) -> Option<TlsMode> {
    mode_of_rules(rules.inbound.get(inbound)?)
}

/// The ports of the inbounds that take mTLS alone. Plain text would get around them by way of a
/// port that nobody declared.
fn strict_ports(proxy: &ProxyView<'_>, rules: &TypedMatch) -> BTreeSet<u32> {
    let networking = &proxy.dataplane.networking;
    let keys = networking.inbound.iter().map(|i| InboundKey {
        address: networking.inbound_address(i).to_owned(),
        port: i.port,
    });
    keys.filter(|key| mode(proxy, rules, key) == Some(TlsMode::Strict))
        .map(|key| key.port)
        .collect()
}

/// What clients and servers of the mesh have to agree on. Only policies for the whole mesh say it,
/// so it is the same for all inbounds; a proxy without any is a client too.
pub(crate) fn limits(rules: &TypedMatch) -> Limits {
    let conf = match rules.inbound.values().next() {
        Some(rules) => conf(rules),
        None => conf(&inbound_rules(rules.policies.iter())),
    };
    let mut ciphers: Vec<String> = Vec::new();
    for cipher in conf.tls_ciphers.iter().flatten() {
        ciphers.extend([name(*cipher), name(for_our_keys(*cipher))]);
    }
    let mut seen = BTreeSet::new();
    ciphers.retain(|c| seen.insert(c.clone()));
    Limits {
        versions: conf.tls_version.map(versions),
        ciphers,
    }
}

/// Left to choose, Envoy's clients go no higher than TLS 1.2, whatever the lowest version is.
fn versions(VersionRange { min, max }: VersionRange) -> (i32, i32) {
    let max = if max == Version::Auto && min == Version::Tls13 {
        Version::Tls13
    } else {
        max
    };
    (protocol(min), protocol(max))
}

fn protocol(version: Version) -> i32 {
    let protocol = match version {
        Version::Auto => TlsProtocol::TlsAuto,
        Version::Tls10 => TlsProtocol::TlSv10,
        Version::Tls11 => TlsProtocol::TlSv11,
        Version::Tls12 => TlsProtocol::TlSv12,
        Version::Tls13 => TlsProtocol::TlSv13,
    };
    protocol as i32
}

fn name(cipher: Cipher) -> String {
    serde_json::to_value(cipher)
        .ok()
        .and_then(|v| Some(v.as_str()?.to_owned()))
        .unwrap_or_default()
}

/// Workloads have ECDSA keys. A suite for RSA keys alone would let nobody talk, so the one with the
/// same encryption is offered beside it.
fn for_our_keys(cipher: Cipher) -> Cipher {
    match cipher {
        Cipher::RsaAes128 | Cipher::EcdsaAes128 => Cipher::EcdsaAes128,
        Cipher::RsaAes256 | Cipher::EcdsaAes256 => Cipher::EcdsaAes256,
        Cipher::RsaChacha20 | Cipher::EcdsaChacha20 => Cipher::EcdsaChacha20,
    }
}
