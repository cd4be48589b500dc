//! `GET /meshes/{mesh}/_service-map`: who calls which service.
//!
//! The first request for a mesh starts a task that computes its map every few seconds. All viewers
//! get that task's latest map, so their number does not change the load on the proxies. The task
//! ends soon after the last request.

mod collection;
mod faults;
mod verdicts;
mod zone_proxies;

use crate::base::{
    auth::Action,
    backends::EnvoyPage,
    body,
    call::Call,
    error::{ApiError, title},
    reply::{Json, Prepared},
    require::require_mesh,
};
use collection::ServiceMaps;
use http::StatusCode;
use ikada_api_types::service_map::{
    EdgeState, MapEdge, MapNode, MapStatistics, MapZoneProxies, NodeKind, NodeProxies, ServiceMap,
    ZoneCoverage,
};
use ikada_model::Kind;
use std::collections::HashSet;

/// Which part of the map a caller asks for and may see.
struct Selection {
    service: Option<String>,
    declared: bool,
    statistics: bool,
}

/// Answers with the latest map of the mesh.
pub async fn answer(call: Call) -> Result<Prepared<Json<ServiceMap>>, ApiError> {
    let mesh = call.target.mesh();
    require_mesh(&call.world(), Kind::Dataplane, mesh)?;
    let view_stats = Action::envoy(EnvoyPage::Stats, Kind::Dataplane, mesh, "");
    let service = call.query.non_empty("service").map(str::to_owned);
    let selection = Selection {
        service,
        declared: call.flag("declared", false)?,
        statistics: call.caller.may(view_stats),
    };
    let view = call.state.handler_state::<ServiceMaps>().view(
        &call.state,
        mesh,
        selection
            .statistics
            .then_some(call.caller.user.name.as_str()),
    )?;
    // The map is polled, so the audit log gets one record for each user and collection.
    if view.is_new_user {
        call.caller.require(view_stats)?;
    }
    let map = view.latest().await?;
    let zone_proxies = zone_proxies::visible(&call, &map.zone_proxies);
    let encode = move || serde_json::to_vec(&selection.of(&map, zone_proxies));
    let encoded = ikada_shares::spawn_blocking(encode).await;
    let encoded = encoded
        .map_err(|e| ApiError::internal(title::GET, e))?
        .map_err(|e| ApiError::internal(title::GET, e))?;
    Ok(body::with_type(StatusCode::OK, "application/json", encoded).into())
}

impl Selection {
    fn of(&self, map: &ServiceMap, zone_proxies: Vec<MapZoneProxies>) -> ServiceMap {
        let focus = self.service.as_deref().map(|service| focus(map, service));
        let is_in_focus = |id: &str| focus.as_ref().is_none_or(|focus| focus.contains(id));
        // For a service without statistics, its outbounds are the best that is known.
        let read: HashSet<&str> = map
            .nodes
            .iter()
            .filter(|node| node.proxies.read > 0)
            .map(|node| node.id.as_str())
            .collect();
        let is_shown = |edge: &&MapEdge| match edge.state {
            _ if !self.statistics => edge.declared,
            EdgeState::Declared => self.declared || !read.contains(edge.from.as_str()),
            EdgeState::Active | EdgeState::Idle => true,
        };
        let edges: Vec<&MapEdge> = map
            .edges
            .iter()
            .filter(is_shown)
            .filter(|edge| is_in_focus(&edge.from) || is_in_focus(&edge.to))
            .collect();
        let mut ids: HashSet<&str> = edges
            .iter()
            .flat_map(|edge| [edge.from.as_str(), edge.to.as_str()])
            .collect();
        let stands_alone = |node: &&MapNode| {
            is_in_focus(&node.id) && !needs_a_caller(node) && (focus.is_some() || !node.remote)
        };
        ids.extend(
            map.nodes
                .iter()
                .filter(stands_alone)
                .map(|node| node.id.as_str()),
        );
        let members: Vec<&String> = map
            .nodes
            .iter()
            .filter(|node| ids.contains(node.id.as_str()))
            .flat_map(|node| &node.members)
            .collect();
        ids.extend(members.into_iter().map(String::as_str));
        let shown_node = |node: &MapNode| {
            let mut node = node.clone();
            if focus.is_none() || !is_in_focus(&node.id) {
                node.instances.clear();
            }
            node
        };
        let shown = ServiceMap {
            nodes: map
                .nodes
                .iter()
                .filter(|node| ids.contains(node.id.as_str()))
                .map(shown_node)
                .collect(),
            edges: edges.into_iter().cloned().collect(),
            zones: map.zones.clone(),
            zone_proxies,
            ..*map
        };
        if self.statistics {
            shown
        } else {
            without_statistics(shown)
        }
    }
}

/// Whether a node stands for neither proxies nor a resource, and so is of interest only if it is
/// called.
fn needs_a_caller(node: &MapNode) -> bool {
    matches!(node.kind, NodeKind::Passthrough | NodeKind::MultiZone) && node.resource.is_none()
}

/// The nodes of a service in all zones, and those that pass calls on to them.
fn focus<'m>(map: &'m ServiceMap, service: &str) -> HashSet<&'m str> {
    let is_named = |node: &&MapNode| {
        node.name == service
            || node
                .resource
                .as_ref()
                .is_some_and(|resource| resource.name == service)
    };
    let named: HashSet<&str> = map
        .nodes
        .iter()
        .filter(is_named)
        .map(|node| node.id.as_str())
        .collect();
    let leading = map.nodes.iter().filter(|node| {
        node.members
            .iter()
            .any(|member| named.contains(member.as_str()))
    });
    leading
        .map(|node| node.id.as_str())
        .chain(named.iter().copied())
        .collect()
}

fn without_statistics(map: ServiceMap) -> ServiceMap {
    let node = |node: MapNode| MapNode {
        traffic: None,
        fault: None,
        affected_by: None,
        instances: Vec::new(),
        plain_text: Vec::new(),
        omitted_plain_text: 0,
        proxies: NodeProxies {
            read: 0,
            ..node.proxies
        },
        ..node
    };
    let edge = |edge: MapEdge| MapEdge {
        traffic: None,
        fault: None,
        rates: None,
        state: EdgeState::Declared,
        ..edge
    };
    let zone = |zone: ZoneCoverage| ZoneCoverage {
        sampled: 0,
        read: 0,
        failed: 0,
        truncated: 0,
        error: None,
        ..zone
    };
    ServiceMap {
        time: map.time,
        statistics: MapStatistics::Forbidden,
        omitted_edges: map.omitted_edges,
        nodes: map.nodes.into_iter().map(node).collect(),
        edges: map.edges.into_iter().map(edge).collect(),
        zones: map.zones.into_iter().map(zone).collect(),
        zone_proxies: map.zone_proxies,
    }
}
