//! Decides from which addresses an inbound accepts plain text.
//!
//! MeshTLS and the mesh's CA give the mode. The items with `plainTextFrom` of
//! MeshTrafficPermissions are the exceptions, and a denial beats everything else.

use crate::{
    InboundKey, InboundRule, MatchOptions, Proxy, TypedMatch, budget,
    identity::{Selected, shown_identity},
    index::candidate_policies,
    match_kind,
};
use ikada_model::{
    JsonExt, Kind, Mesh, Resource,
    kinds::{
        mesh_tls::Mode,
        mesh_traffic_permission::{PLAIN_TEXT_FROM, parse_network},
    },
    mesh::TlsMode,
};
use ikada_world::World;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;
use std::{
    cell::OnceCell,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

/// The most ranges from which one inbound accepts plain text. No single policy with IPv4 addresses
/// needs more.
pub const MAX_RANGES: usize = 8192;

/// The ranges of all addresses.
pub const EVERY_ADDRESS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

/// Whether an item of `allow` or `deny` is about plain text. It matches no client with mTLS.
pub fn is_address_item(item: &Value) -> bool {
    !item[PLAIN_TEXT_FROM].is_null()
}

/// What becomes of a call in plain text.
#[derive(Clone, Debug)]
pub enum PlainTextVerdict {
    /// The inbound is permissive, or has no mTLS.
    Accepted,
    /// This permission names the address.
    Allowed(Arc<Resource>),
    /// The inbound is strict.
    Rejected,
    /// This permission denies the address.
    Denied(Arc<Resource>),
}

impl PlainTextVerdict {
    pub fn reaches_application(&self) -> bool {
        matches!(self, Self::Accepted | Self::Allowed(_))
    }

    /// The permission that decides, if one does.
    pub fn permission(&self) -> Option<&Arc<Resource>> {
        match self {
            Self::Allowed(permission) | Self::Denied(permission) => Some(permission),
            Self::Accepted | Self::Rejected => None,
        }
    }
}

/// The networks that the permissions of one inbound name, each with its permission.
#[derive(Clone, Debug, Default)]
pub struct AddressRules {
    pub allowed: Vec<(IpNet, Arc<Resource>)>,
    pub denied: Vec<(IpNet, Arc<Resource>)>,
}

impl AddressRules {
    /// Reads the rules of an inbound's MeshTrafficPermissions.
    pub fn of(rules: &[InboundRule]) -> AddressRules {
        let mut all = AddressRules::default();
        for rule in rules {
            let Some(conf) = rule.conf.tree_if_mentions(PLAIN_TEXT_FROM) else {
                continue;
            };
            let networks = |list: &'static str| {
                let items = conf[list].items().iter().filter(|it| is_address_item(it));
                items.map(|item| parse_network(item[PLAIN_TEXT_FROM].text()))
            };
            let of_rule = |network| (network, rule.origin.policy.clone());

            all.allowed.extend(networks("allow").flatten().map(of_rule));
            for network in networks("deny") {
                match network {
                    Ok(network) => all.denied.push(of_rule(network)),
                    // A denial that cannot be read may mean anybody.
                    Err(_) => all.denied.extend(EVERY_ADDRESS.map(of_rule)),
                }
            }
        }
        all
    }

    pub fn is_empty(&self) -> bool {
        self.allowed.is_empty() && self.denied.is_empty()
    }

    /// Decides for an inbound that has mTLS in this mode.
    pub fn decide(&self, mode: TlsMode, address: IpAddr) -> PlainTextVerdict {
        let address = address.to_canonical();
        let naming = |list: &[(IpNet, Arc<Resource>)]| {
            let found = list.iter().find(|(network, _)| network.contains(&address));
            found.map(|(_, permission)| permission.clone())
        };

        match (naming(&self.denied), naming(&self.allowed), mode) {
            (Some(denial), ..) => PlainTextVerdict::Denied(denial),
            (None, Some(permission), _) => PlainTextVerdict::Allowed(permission),
            (None, None, TlsMode::Permissive) => PlainTextVerdict::Accepted,
            (None, None, TlsMode::Strict) => PlainTextVerdict::Rejected,
        }
    }

    /// The addresses that [`Self::decide`] lets through, as the fewest ranges in ascending order.
    /// Of more than [`MAX_RANGES`], those with the longest prefixes are left out.
    pub fn accepted_ranges(&self, mode: TlsMode) -> Vec<IpNet> {
        let networks = |list: &[(IpNet, Arc<Resource>)]| -> Vec<IpNet> {
            list.iter().map(|(network, _)| *network).collect()
        };
        let allowed = match mode {
            TlsMode::Permissive => EVERY_ADDRESS.to_vec(),
            TlsMode::Strict => networks(&self.allowed),
        };
        let denied = networks(&self.denied);

        let mut ranges = Vec::new();
        for family in EVERY_ADDRESS {
            add_difference(family, &allowed, &denied, &mut ranges);
        }

        if ranges.len() > MAX_RANGES {
            ranges.sort_by_key(IpNet::prefix_len);
            ranges.truncate(MAX_RANGES);
            ranges.sort();
        }
        ranges
    }
}

/// Adds the parts of `range` that are allowed and not denied.
fn add_difference(range: IpNet, allowed: &[IpNet], denied: &[IpNet], ranges: &mut Vec<IpNet>) {
    budget::steps(1 + allowed.len() + denied.len());
    let overlapping = |list: &[IpNet]| -> Vec<IpNet> {
        let all = list.iter().copied();
        all.filter(|it| it.contains(&range) || range.contains(it))
            .collect()
    };
    let covers = |list: &[IpNet]| list.iter().any(|it| it.contains(&range));

    let allowed = overlapping(allowed);
    let denied = overlapping(denied);
    if allowed.is_empty() || covers(&denied) {
        return;
    }
    if denied.is_empty() && covers(&allowed) {
        return ranges.push(range);
    }

    // A single address is covered by whatever overlaps it, so this range has two halves.
    let halves = [range.network(), range.broadcast()]
        .map(|address| IpNet::new_assert(address, range.prefix_len() + 1).trunc());
    for half in halves {
        add_difference(half, &allowed, &denied, ranges);
    }
    if ranges.ends_with(&halves) {
        ranges.truncate(ranges.len() - halves.len());
        ranges.push(range);
    }
}

/// The mode that the rules of an inbound's MeshTLS policies set, if they set one.
pub fn mode_of_rules(rules: &[InboundRule]) -> Option<TlsMode> {
    // The mode holds even if another field cannot be read.
    let conf = InboundRule::all_traffic(rules)?;
    Some(match Mode::deserialize(&conf["mode"]).ok()? {
        Mode::Strict => TlsMode::Strict,
        Mode::Permissive => TlsMode::Permissive,
    })
}

/// What the policies say about plain text at the inbounds of one Dataplane.
pub struct PlainTextPolicies<'w> {
    world: &'w World,
    proxy: Proxy<'w>,
    /// The mode without a MeshTLS. It is `None` without mTLS.
    default_mode: Option<TlsMode>,
    tls: TypedMatch,
    permissions: OnceCell<TypedMatch>,
}

impl<'w> PlainTextPolicies<'w> {
    /// `zone` is the Dataplane's, which need not be stored yet.
    pub fn new(world: &'w World, dataplane: &'w Resource, zone: &str) -> Option<Self> {
        let mesh: &Mesh = world.mesh(dataplane.mesh())?.view()?;
        let proxy = Proxy::new(world, dataplane)?;
        let default_mode = match shown_identity(world, mesh, dataplane, zone, true) {
            Selected::None => mesh.enabled_backend().map(|backend| backend.mode),
            Selected::Identity(..) | Selected::Awaited(_) => Some(TlsMode::Strict),
        };

        Some(PlainTextPolicies {
            world,
            tls: matched(world, &proxy, Kind::MeshTLS),
            proxy,
            default_mode,
            permissions: OnceCell::new(),
        })
    }

    /// The mode of the inbound on a port. It is `None` without mTLS, or without such an inbound.
    pub fn mode(&self, port: u16) -> Option<TlsMode> {
        let default = self.default_mode?;
        let rules = self.tls.inbound.get(&self.key(port)?);
        Some(rules.and_then(|it| mode_of_rules(it)).unwrap_or(default))
    }

    /// The strongest MeshTLS that sets the mode of a port.
    pub fn mode_policy(&self, port: u16) -> Option<&Arc<Resource>> {
        let mut rules = self.tls.inbound.get(&self.key(port)?)?.iter();
        let rule = rules.rfind(|it| mode_of_rules(std::slice::from_ref(it)).is_some());
        rule.map(|it| &it.origin.policy)
    }

    pub fn address_rules(&self, port: u16) -> AddressRules {
        let permissions = || matched(self.world, &self.proxy, Kind::MeshTrafficPermission);
        let permissions = self.permissions.get_or_init(permissions);

        let rules = self.key(port).and_then(|it| permissions.inbound.get(&it));
        rules.map(|it| AddressRules::of(it)).unwrap_or_default()
    }

    /// Decides for one caller. [`AddressRules::decide`] is quicker for many.
    pub fn decide(&self, port: u16, address: IpAddr) -> PlainTextVerdict {
        match self.mode(port) {
            Some(mode) => self.address_rules(port).decide(mode, address),
            None => PlainTextVerdict::Accepted,
        }
    }

    fn key(&self, port: u16) -> Option<InboundKey> {
        let networking = &self.proxy.dataplane.networking;
        let inbound = networking.ports().find(|it| it.port == u32::from(port))?;
        Some(InboundKey {
            address: networking.inbound_address(inbound).to_owned(),
            port: inbound.port,
        })
    }
}

fn matched(world: &World, proxy: &Proxy<'_>, kind: Kind) -> TypedMatch {
    let policies = candidate_policies(world, kind, proxy);
    match_kind(world, proxy, policies, &MatchOptions::default())
}

#[cfg(test)]
mod tests;
