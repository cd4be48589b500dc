//! The ingresses and egresses of a map.

use crate::base::{auth::Action, backends::EnvoyPage, call::Call, collector::ProxyReadings};
use ikada_api_types::service_map::{MapEdge, MapProxy, MapZoneProxies, ZoneProxyRole};
use ikada_topology::{ZoneHop, ZoneProxy, ZoneRole};
use ikada_traffic::{Directory, diagnosis::DiagnosedFault, hop_id, parse_hop_id};
use std::collections::BTreeSet;

/// The groups that exist, and those that an edge needs. `is_online` has one entry for each zone
/// proxy of the directory.
pub(super) fn groups(
    directory: &Directory,
    is_online: &[Option<bool>],
    readings: &ProxyReadings,
    faults: &[DiagnosedFault],
    edges: &[MapEdge],
) -> Vec<MapZoneProxies> {
    let all = &directory.zone_proxies;
    let needed = edges.iter().flat_map(|edge| &edge.via);
    let needed = needed.filter_map(|id| parse_hop_id(id));
    let hops: BTreeSet<ZoneHop<'_>> = all.iter().map(ZoneProxy::hop).chain(needed).collect();
    let entry = |(index, proxy): (usize, &ZoneProxy)| {
        let meter = readings
            .get(&proxy.resource.key)
            .and_then(|it| it.meter.as_deref());
        let fault = faults.iter().find(|it| it.zone_proxies.contains(&index));
        MapProxy {
            resource: (&proxy.resource.key).into(),
            name: proxy.resource.display_name().to_owned(),
            address: proxy.dialled().map(|it| it.to_string()),
            online: is_online[index],
            fault: fault.map(|it| it.incident.cause),
            traffic: meter.and_then(|meter| directory.forwarded(meter)),
        }
    };
    let group = |hop: ZoneHop<'_>| {
        let members = all.iter().enumerate().filter(|it| it.1.hop() == hop);
        let proxies: Vec<MapProxy> = members.map(entry).collect();
        MapZoneProxies {
            id: hop_id(hop),
            role: match hop.role {
                ZoneRole::Egress => ZoneProxyRole::Egress,
                ZoneRole::Ingress => ZoneProxyRole::Ingress,
            },
            zone: hop.zone.to_owned(),
            total: proxies.len(),
            proxies,
        }
    };
    hops.into_iter().map(group).collect()
}

/// Zone proxies belong to no mesh, so the caller may need further permissions to see them.
pub(super) fn visible(call: &Call, groups: &[MapZoneProxies]) -> Vec<MapZoneProxies> {
    let shown = |proxy: &MapProxy| {
        let key = proxy.resource.key().filter(|key| call.caller.reads(key))?;
        let view_stats = Action::envoy(EnvoyPage::Stats, key.kind, &key.mesh, &key.name);
        let has_statistics = call.caller.may(view_stats);
        Some(MapProxy {
            traffic: proxy.traffic.clone().filter(|_| has_statistics),
            fault: proxy.fault.filter(|_| has_statistics),
            ..proxy.clone()
        })
    };
    let group = |group: &MapZoneProxies| MapZoneProxies {
        proxies: group.proxies.iter().filter_map(shown).collect(),
        ..group.clone()
    };
    groups.iter().map(group).collect()
}
