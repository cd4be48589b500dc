//! Where a proxy can go, and under which names.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        reply::Json,
        require::require_mesh,
        state::ApiState,
    },
    handlers::inspection::inspect::find,
};
use ikada_api_types::inspection::{
    Hostname, Hostnames, Layout, LayoutListener, LayoutPort, ZoneName,
};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, Kri, Labels, Mesh, Mode, Resource,
    dataplane::{Networking, OutboundBackendRef},
    hostname,
    kinds::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, READY},
        status::Truth,
    },
    labels,
    mesh::MeshServicesMode,
    protocol::canonical,
};
use ikada_policy::{
    backend::{CallSite, nearest_with_labels, of_any_zone},
    identity::{Selected, selected_identity},
    resource::ports,
};
use ikada_world::World;
use serde_json::Value;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Protocol of inbounds and ports that name none.
const TCP: &str = "tcp";

/// Kinds with a host name, by their segment of the path.
pub const NAMED: [&str; 3] = [
    "meshservices",
    "meshexternalservices",
    "meshmultizoneservices",
];

fn destinations<'a>(world: &'a World, mesh: &'a str) -> impl Iterator<Item = &'a Arc<Resource>> {
    NAMED
        .into_iter()
        .filter_map(Kind::by_path)
        .flat_map(move |kind| world.list_in(kind, mesh))
}

/// `appProtocol` of a port, or the protocol of a MeshExternalService.
fn protocol(destination: &Resource, port: u32) -> String {
    let spec = destination.spec.parsed();
    let found = match destination.kind() {
        Kind::MeshExternalService => spec.pointer("/match/protocol"),
        _ => {
            let mut all = spec["ports"].items().iter();
            all.find(|p| p.get("port").and_then(Value::as_u64) == Some(port.into()))
                .and_then(|p| p.get("appProtocol"))
        }
    };
    found
        .and_then(Value::as_str)
        .filter(|p| !p.is_empty())
        .map_or(TCP, canonical)
        .to_owned()
}

/// What `networking.outbound[].backendRef` of a dataplane leads to. Names are those of the proxy's
/// own zone, and in a v3 mesh also of the others.
fn referred<'w>(
    world: &'w World,
    dataplane: &Resource,
    r: &OutboundBackendRef,
) -> Option<&'w Arc<Resource>> {
    let kind = Kind::by_name(&r.kind)?;
    let mesh = dataplane.mesh();
    if r.labels.is_empty() {
        let named = || world.with_display_name(kind, mesh, &r.name);
        return named()
            .find(|d| d.zone().is_empty() || d.zone() == dataplane.zone())
            .or_else(|| of_any_zone(named(), &r.name).filter(|_| world.is_v3(mesh)));
    }
    let site = CallSite::of_outbound(world.mesh_behaviour(mesh), dataplane.zone());
    let port = r.port.to_string();
    let candidates = world.candidates(kind, mesh, &r.labels);
    nearest_with_labels(candidates, &r.labels, &port, site)
}

/// Whether the proxy can reach a port: what its outbounds refer to (`named`), and without such
/// outbounds or with redirected traffic everything that it does not exclude.
fn reaches(
    n: &Networking,
    named: &BTreeSet<(&Key, u32)>,
    destination: &Resource,
    port: u32,
) -> bool {
    // The endpoint is for meshes of this mode alone.
    named.contains(&(&destination.key, port))
        || match &n.transparent_proxying {
            Some(t) => t.reaches(MeshServicesMode::Exclusive, destination, port),
            None => n.outbound.iter().all(|o| o.backend_ref.is_none()),
        }
}

/// What its MeshIdentity calls a proxy, once that is in use.
fn spiffe_id(state: &ApiState, world: &World, mesh: &Mesh, dataplane: &Resource) -> Option<String> {
    let zone = Some(dataplane.zone())
        .filter(|z| !z.is_empty())
        .unwrap_or(&state.options.zone);
    if let Selected::Identity(identity, terms) =
        selected_identity(world, mesh, dataplane, zone, true)
    {
        return terms.spec.spiffe_id(identity, dataplane, zone).ok();
    }
    // An identity that Kuma has marked ready has no terms in use until the controller here has
    // looked at it.
    let all = world
        .list_in(Kind::MeshIdentity, dataplane.mesh())
        .filter_map(|r| Some((r, r.view::<MeshIdentity>()?)));
    let (identity, spec) = all
        .filter(|(_, spec)| spec.selects(&dataplane.labels))
        .min_by_key(|(r, spec)| (Reverse(spec.weight()), r.name()))?;
    let status = MeshIdentityStatus::of(identity);
    let is_ready = status.in_use.is_none()
        && status
            .conditions
            .iter()
            .any(|c| c.kind == READY && c.status == Truth::True);
    spec.spiffe_id(identity, dataplane, zone)
        .ok()
        .filter(|_| is_ready)
}

/// `GET …/dataplanes/{name}/_layout`: inbounds, zone listeners and reachable destinations, with the
/// names of their Envoy resources.
pub fn layout(call: &Call, world: &World) -> Result<Json<Layout>, ApiError> {
    let r = find(call, world)?;
    let mesh = call.target.mesh();
    let Some(of_mesh) = world
        .mesh(mesh)
        .and_then(|m| m.view::<Mesh>())
        .filter(|m| m.mesh_services.mode == MeshServicesMode::Exclusive)
    else {
        return Err(ApiError::bad_request(
            "bad request: can't use _layout endpoint without meshService enabled",
        ));
    };
    let unset = Dataplane::default();
    let n = &r.view::<Dataplane>().unwrap_or(&unset).networking;
    let kri = Kri::of(r);
    let part = |section: &str| kri.clone().with_section(section).to_string();
    let inbounds: Vec<_> = n
        .inbound
        .iter()
        .map(|i| {
            let section = i.section();
            let protocol = i.protocol().unwrap_or(TCP).to_owned();
            LayoutPort {
                kri: part(&section),
                port: i.port,
                protocol,
                proxy_resource_name: format!("self_inbound_dp_{section}"),
            }
        })
        .collect();
    let listeners: Vec<_> = n
        .listeners
        .iter()
        .map(|l| {
            let section = if l.name.is_empty() {
                l.port.to_string()
            } else {
                l.name.clone()
            };
            let resource = format!("self_{}_dp_{section}", l.kind.to_ascii_lowercase());
            LayoutListener {
                kri: part(&section),
                port: l.port,
                proxy_resource_name: resource,
                r#type: l.kind.clone(),
            }
        })
        .collect();
    let references = n.outbound.iter().filter_map(|o| o.backend_ref.as_ref());
    let named = references
        .filter_map(|to| Some((&referred(world, r, to)?.key, to.port)))
        .collect();
    let mut outbounds = BTreeMap::new();
    for d in destinations(world, mesh) {
        for (port, section) in ports(d)
            .into_iter()
            .filter(|(port, _)| reaches(n, &named, d, *port))
        {
            let kri = Kri::of(d).with_section(section).to_string();
            let shown = LayoutPort {
                kri: kri.clone(),
                port,
                protocol: protocol(d, port),
                proxy_resource_name: kri.clone(),
            };
            outbounds.insert(kri, shown);
        }
    }
    let outbounds: Vec<_> = outbounds.into_values().collect();
    let spiffe_id = spiffe_id(&call.state, world, of_mesh, r);
    Ok(Json(Layout {
        inbounds,
        kri: kri.to_string(),
        labels: Labels::clone(&r.labels),
        listeners,
        outbounds,
        spiffe_id,
    }))
}

/// The answer for `_hostnames` of a kind that has none.
pub async fn no_hostnames(_: Call) -> Result<Json<Hostnames>, ApiError> {
    Err(ApiError::invalid(
        &format!("only {:?} are available for inspection", NAMED.join(",")),
        Vec::new(),
    ))
}

/// What HostnameGenerators make of a service, in any zone. Other kinds have no host names.
pub(crate) fn generated_hostnames(
    call: &Call,
    world: &World,
    service: &Resource,
) -> BTreeSet<String> {
    let field = match service.kind() {
        Kind::MeshExternalService => "meshExternalService",
        Kind::MeshMultiZoneService => "meshMultiZoneService",
        Kind::MeshService => "meshService",
        _ => return BTreeSet::new(),
    };
    let with_origin = |origin: &str| {
        let mut all = service.labels.clone();
        all.insert(labels::ORIGIN.to_owned(), origin.to_owned());
        all
    };
    // The global knows the labels that a service has where it lives and, once synced, elsewhere.
    let seen: Vec<Labels> = match call.state.options.mode {
        Mode::Global => ["zone", "global"].map(with_origin).into(),
        Mode::Zone { .. } => vec![service.labels.clone()],
    };

    let mut names = BTreeSet::new();
    for generator in world.list(Kind::HostnameGenerator) {
        let template = generator.spec.value()["template"].text();
        for labels in seen
            .iter()
            .filter(|l| hostname::selects(generator, field, l))
        {
            // A template that this service's labels cannot fill gives no name.
            if let Ok(name) = hostname::expand(template, service, labels) {
                names.insert(name);
            }
        }
    }
    names
}

/// `GET …/{services}/{name}/_hostnames`: the host names of a service, and its zone.
pub fn hostnames(call: &Call, world: &World) -> Result<Json<Hostnames>, ApiError> {
    let (kind, mesh, name) = call.target.id();
    require_mesh(world, kind, mesh)?;
    let service = world
        .find(kind, mesh, name)
        .ok_or_else(|| ApiError::not_found(title::SERVICE))?;
    let zone = Some(service.zone())
        .filter(|z| !z.is_empty())
        .or_else(|| name.split('.').next())
        .unwrap_or(name);

    let names = generated_hostnames(call, world, service);
    let item = |hostname: String| Hostname {
        hostname,
        zones: vec![ZoneName {
            name: zone.to_owned(),
        }],
    };
    let items: Vec<_> = names.into_iter().map(item).collect();
    Ok(Json(Hostnames {
        total: items.len(),
        items: Some(items).filter(|items| !items.is_empty()),
    }))
}
