//! What a mesh and its services look like at the moment: counted when somebody asks, so that no
//! counter has to be replicated.

use crate::{
    base::{
        body::{self, List, Ordered},
        call::Call,
        error::{ApiError, title},
        list::{Filter, Page},
        reply::Prepared,
        require::require_mesh,
        state::ApiState,
    },
    handlers::reads::{
        kind_bodies::{OneResource, ResourcePage},
        read::formatted,
    },
};
use http::StatusCode;
use ikada_api_types::insights::{ProxyCounts, ServiceInsight, StatusCounts};
use ikada_model::{
    Dataplane, DataplaneInsight, Json, Key, Kind, Mesh, Resource,
    dataplane::GatewayType,
    labels::{TAG_SERVICE, ZONE},
    mesh::MeshServicesMode,
    rest,
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Numbers by name, without zeros: so Kuma writes them.
fn numbers<const N: usize>(all: [(&str, u64); N]) -> Value {
    all.into_iter().filter(|(_, n)| *n > 0).map(|(name, n)| (name.to_owned(), Value::from(n))).collect::<Map<_, _>>().into()
}

/// Maps by name, without the empty ones, as Kuma writes them.
fn maps<const N: usize>(all: [(&str, Map<String, Value>); N]) -> Map<String, Value> {
    all.into_iter().filter(|(_, map)| !map.is_empty()).map(|(name, map)| (name.to_owned(), map.into())).collect()
}

/// Metadata of something that is counted for a mesh.
fn meta(mesh: &Resource, kind: Kind, name: &str) -> Map<String, Value> {
    let times = rest::meta(mesh);
    let mut m = Map::new();
    m.insert("type".into(), kind.name().into());
    if kind.is_mesh_scoped() {
        m.insert("mesh".into(), mesh.name().into());
    }
    m.insert("name".into(), name.into());
    for key in ["creationTime", "modificationTime"] {
        m.insert(key.into(), times.get(key).cloned().unwrap_or_default());
    }
    m
}

/// How somebody is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Connected, and everything that it offers is healthy.
    Online,
    /// Some of it is.
    PartiallyDegraded,
    /// Gone, or nothing is healthy.
    Offline,
}

/// As clients work it out from a proxy's overview.
pub fn state_of(dp: &Dataplane, insight: Option<&DataplaneInsight>) -> State {
    let online = insight.is_some_and(DataplaneInsight::is_online);
    let (inbounds, listeners) = (&dp.networking.inbound, &dp.networking.listeners);
    let ready =
        inbounds.iter().filter(|i| i.is_healthy()).count() + listeners.iter().filter(|l| l.state == ikada_model::dataplane::State::Ready).count();
    match (online, dp.is_gateway()) {
        (false, _) => State::Offline,
        (true, true) => State::Online,
        (true, false) if ready == inbounds.len() + listeners.len() => State::Online,
        (true, false) if ready == 0 => State::Offline,
        (true, false) => State::PartiallyDegraded,
    }
}

/// Proxies or services, counted by their state.
#[derive(Default)]
pub struct Proxies {
    total: u64,
    online: u64,
    offline: u64,
    degraded: u64,
}

impl Proxies {
    /// One more; of some the state is not known.
    pub fn add(&mut self, state: Option<State>) {
        self.total += 1;
        match state {
            Some(State::Online) => self.online += 1,
            Some(State::PartiallyDegraded) => self.degraded += 1,
            Some(State::Offline) => self.offline += 1,
            None => {}
        }
    }
    fn shown(&self) -> Value {
        numbers([("total", self.total), ("online", self.online), ("offline", self.offline), ("partiallyDegraded", self.degraded)])
    }
    /// With zeros.
    pub fn all(&self) -> StatusCounts {
        StatusCounts { total: self.total, online: self.online, offline: self.offline, partially_degraded: self.degraded }
    }
}

/// What is known of one `kuma.io/service`.
#[derive(Default)]
pub struct Service {
    online: u64,
    offline: u64,
    /// As somebody else said; unset, it follows from the numbers.
    status: Option<String>,
    /// One of `internal`, `external`, `gateway_delegated` and `gateway_builtin`.
    pub kind: &'static str,
    zones: BTreeSet<String>,
    issued: BTreeMap<String, u64>,
    /// Where an external one is.
    address: String,
}

const INTERNAL: &str = "internal";
const EXTERNAL: &str = "external";
const TYPES: [&str; 4] = [INTERNAL, EXTERNAL, "gateway_delegated", "gateway_builtin"];

impl Service {
    fn of_stored(v: &Value) -> Self {
        let count = |field: &str| v.pointer(&format!("/dataplanes/{field}")).and_then(Value::as_u64).unwrap_or(0);
        let kind = v.get("serviceType").and_then(Value::as_str).unwrap_or(INTERNAL);
        let texts = |field: &str| v.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
        let issued = v.get("issuedBackends").and_then(Value::as_object).into_iter().flatten();
        Service {
            online: count("online"),
            offline: count("offline"),
            status: Some(v.get("status").and_then(Value::as_str).unwrap_or("none").to_owned()),
            kind: TYPES.into_iter().find(|t| *t == kind).unwrap_or(INTERNAL),
            zones: texts("zones").collect(),
            issued: issued.filter_map(|(k, n)| Some((k.clone(), n.as_u64()?))).collect(),
            address: v.get("addressPort").and_then(Value::as_str).unwrap_or_default().to_owned(),
        }
    }

    /// As the status of a ServiceInsight.
    pub fn status(&self) -> &str {
        match (&self.status, self.online, self.offline) {
            (Some(said), ..) => said,
            (None, 0, 0) => "none",
            (None, 0, _) => "offline",
            (None, _, 0) => "online",
            _ => "partially_degraded",
        }
    }

    fn shown(&self, state: &ApiState, mesh: &Resource, name: &str) -> Ordered {
        let (domain, port) = &state.options.service_names;
        Ordered(json!(ServiceInsight {
            r#type: Kind::ServiceInsight.name().to_owned(),
            mesh: mesh.name().to_owned(),
            name: name.to_owned(),
            creation_time: mesh.creation_time.to_string(),
            modification_time: mesh.modification_time.to_string(),
            address_port: match self.kind {
                INTERNAL => format!("{name}.{domain}:{port}"),
                EXTERNAL => self.address.clone(),
                _ => String::new(),
            },
            dataplanes: ProxyCounts { total: self.online + self.offline, online: self.online, offline: self.offline, partially_degraded: 0 },
            issued_backends: self.issued.clone(),
            service_type: if self.kind == INTERNAL { String::new() } else { self.kind.to_owned() },
            status: if self.status() == "none" { String::new() } else { self.status().to_owned() },
            zones: self.zones.iter().cloned().collect(),
        }))
    }
}

fn is_exclusive(mesh: &Resource) -> bool {
    mesh.view::<Mesh>().is_some_and(|m| m.mesh_services.mode == MeshServicesMode::Exclusive)
}

/// The services of a mesh that are known by tags. Where MeshServices have taken their place, delegated gateways are left: they have none.
fn count_services(world: &World, mesh: &Resource) -> BTreeMap<String, Service> {
    let exclusive = is_exclusive(mesh);
    let counts = |dp: &&Dataplane| !exclusive || dp.networking.gateway.as_ref().is_some_and(|g| g.kind == GatewayType::Delegated);
    let mut all: BTreeMap<String, Service> = BTreeMap::new();
    for r in world.list_in(Kind::Dataplane, mesh.name()) {
        let Some(dp) = r.view::<Dataplane>().filter(counts) else { continue };
        let insight = world.find(Kind::DataplaneInsight, mesh.name(), r.name()).and_then(|i| i.view::<DataplaneInsight>());
        let online = insight.is_some_and(DataplaneInsight::is_online);
        let gateway = dp.networking.gateway.as_ref();
        // As in Kuma, each inbound counts: a Dataplane with two ports of a service counts twice.
        let inbounds = dp.networking.inbound.iter().map(|i| (&i.tags, i.is_healthy()));
        for (tags, is_healthy) in inbounds.chain(gateway.map(|g| (&g.tags, true))) {
            let Some(service) = tags.get(TAG_SERVICE).filter(|service| !service.is_empty()) else { continue };
            let s = all.entry(service.clone()).or_default();
            *if online && is_healthy { &mut s.online } else { &mut s.offline } += 1;
            s.kind = match gateway.map(|g| g.kind) {
                None => INTERNAL,
                Some(GatewayType::Delegated) => "gateway_delegated",
                Some(GatewayType::Builtin) => "gateway_builtin",
            };
            s.zones.extend(tags.get(ZONE).cloned());
            if let Some(backend) = insight.and_then(|i| i.mtls.as_ref()).map(|m| &*m.issued_backend).filter(|b| !b.is_empty()) {
                *s.issued.entry(backend.to_owned()).or_default() += 1;
            }
        }
    }
    for r in world.list_in(Kind::ExternalService, mesh.name()).filter(|_| !exclusive) {
        let spec = r.spec.value();
        let tag = |name: &str| spec.get("tags").and_then(|t| t.get(name)).and_then(Value::as_str);
        let Some(service) = tag(TAG_SERVICE) else { continue };
        let s = all.entry(service.to_owned()).or_default();
        s.kind = EXTERNAL;
        // Nobody looks whether it is there.
        s.status = Some("not_available".to_owned());
        s.address = spec.pointer("/networking/address").and_then(Value::as_str).unwrap_or_default().to_owned();
        s.zones.extend(tag(ZONE).map(str::to_owned));
    }
    all
}

/// The spec of the ServiceInsight of a mesh, as a global sends it to its zones; `None` without services.
pub fn service_insight(world: &World, mesh: &Resource) -> Option<Value> {
    let stored = |s: &Service| {
        json!({"status": s.status(), "dataplanes": {"online": s.online, "offline": s.offline}, "issuedBackends": s.issued,
            "serviceType": s.kind, "addressPort": s.address, "zones": s.zones})
    };
    let all = Some(count_services(world, mesh)).filter(|all| !all.is_empty())?;
    Some(json!({"services": all.iter().map(|(name, service)| (name, stored(service))).collect::<Value>()}))
}

/// Those that are counted here; without proxies, what somebody else counted.
pub fn services(world: &World, mesh: &Resource) -> Option<BTreeMap<String, Service>> {
    let all = count_services(world, mesh);
    if !all.is_empty() {
        return Some(all);
    }
    let mut stored = world.list_in(Kind::ServiceInsight, mesh.name()).filter(|_| !is_exclusive(mesh)).peekable();
    stored.peek()?;
    let each = stored.filter_map(|r| r.spec.value().get("services")?.as_object());
    Some(each.flatten().map(|(name, v)| (name.clone(), Service::of_stored(v))).collect())
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Program {
    version: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Versions {
    kuma_dp: Program,
    envoy: Program,
}

/// The versions of a proxy's latest stream. Building the tree of each insight would take most of the time of a large mesh's insight.
fn last_versions(insight: &Resource) -> Option<Versions> {
    #[derive(Deserialize)]
    struct Stream {
        version: Option<Versions>,
    }
    #[derive(Deserialize)]
    struct Streams {
        subscriptions: Vec<Stream>,
    }
    serde_json::from_str::<Streams>(insight.spec.text()).ok()?.subscriptions.pop()?.version
}

fn mesh_insight(world: &World, mesh: &Resource) -> Ordered {
    let name = mesh.name();
    let mut m = meta(mesh, Kind::MeshInsight, name);
    let mut proxies = Proxies::default();
    let mut by_type: [Proxies; 4] = Default::default();
    let (mut sidecars, mut envoys) = (BTreeMap::<String, Proxies>::new(), BTreeMap::<String, Proxies>::new());
    let (mut issued, mut supported) = (BTreeMap::<String, Proxies>::new(), BTreeMap::<String, Proxies>::new());
    for r in world.list_in(Kind::Dataplane, name) {
        let Some(dp) = r.view::<Dataplane>() else { continue };
        let insight = world.find(Kind::DataplaneInsight, name, r.name());
        let state = state_of(dp, insight.and_then(|i| i.view()));
        proxies.add(Some(state));
        let types: &[usize] = match dp.networking.gateway.as_ref().map(|g| g.kind) {
            None => &[0],
            Some(GatewayType::Builtin) => &[1, 2],
            Some(GatewayType::Delegated) => &[1, 3],
        };
        by_type.iter_mut().enumerate().filter(|(i, _)| types.contains(i)).for_each(|(_, t)| t.add(Some(state)));
        let Versions { kuma_dp, envoy } = insight.and_then(|i| last_versions(i)).unwrap_or_default();
        for (all, program) in [(&mut sidecars, kuma_dp), (&mut envoys, envoy)] {
            all.entry(program.version.unwrap_or_else(|| "unknown".to_owned())).or_default().add(Some(state));
        }
        let Some(certificate) = insight.and_then(|i| i.view::<DataplaneInsight>()?.mtls.as_ref()) else { continue };
        if !certificate.issued_backend.is_empty() {
            issued.entry(certificate.issued_backend.to_string()).or_default().add(Some(state));
        }
        for backend in &certificate.supported_backends {
            supported.entry(backend.to_string()).or_default().add(Some(state));
        }
    }
    let shown = |all: &BTreeMap<String, Proxies>| all.iter().map(|(k, p)| (k.clone(), p.shown())).collect::<Map<_, _>>();
    let counts = Kind::all().filter(|k| k.is_mesh_scoped() && !k.descriptor().insight).map(|k| (k, world.list_in(k, name).count()));
    let counts: Vec<(Kind, Value)> = counts.filter(|(_, n)| *n > 0).map(|(k, n)| (k, json!({"total": n}))).collect();
    let of = |wanted: fn(Kind) -> bool| {
        counts.iter().filter(|(k, _)| wanted(*k)).map(|(k, n)| (k.name().to_owned(), n.clone())).collect::<Map<String, Value>>()
    };
    let [standard, gateway, builtin, delegated] = &by_type;
    let by_type = json!({"standard": standard.shown(), "gateway": gateway.shown(), "gatewayBuiltin": builtin.shown(),
        "gatewayDelegated": delegated.shown()});
    m.insert("dataplanes".into(), proxies.shown());
    m.extend(maps([("policies", of(|k| k.descriptor().policy.is_some())), ("resources", of(|_| true))]));
    m.insert("dpVersions".into(), maps([("kumaDp", shown(&sidecars)), ("envoy", shown(&envoys))]).into());
    m.insert("mTLS".into(), maps([("issuedBackends", shown(&issued)), ("supportedBackends", shown(&supported))]).into());
    if !is_exclusive(mesh)
        && let Some(all) = services(world, mesh).filter(|all| !all.is_empty())
    {
        let external = all.values().filter(|s| s.kind == EXTERNAL).count() as u64;
        let total = all.len() as u64;
        m.insert("services".into(), numbers([("total", total), ("internal", total - external), ("external", external)]));
    }
    m.insert("dataplanesByType".into(), by_type);
    Ordered(Value::Object(m))
}

/// One MeshInsight, or what is known of one service: of one that nobody serves, that nobody does.
pub fn one(call: &Call, world: &World) -> Result<Prepared<OneResource>, ApiError> {
    let insight = count_one(&call.state, world, call.target.id())?;
    // As in Kuma, the insight of one service has no other form.
    if call.target.kind == Kind::ServiceInsight {
        return Ok(body::json(StatusCode::OK, &insight).into());
    }
    formatted(call, Kind::MeshInsight, insight).map(Into::into)
}

fn count_one(state: &ApiState, world: &World, (kind, mesh, name): (Kind, &str, &str)) -> Result<Ordered, ApiError> {
    require_mesh(world, kind, mesh)?;
    let not_found = || ApiError::not_found(title::GET);
    if kind == Kind::MeshInsight {
        return world.mesh(name).map(|m| mesh_insight(world, m)).ok_or_else(not_found);
    }
    let stored = world.mesh(mesh).ok_or_else(not_found)?;
    let mut all = services(world, stored).ok_or_else(not_found)?;
    Ok(all.remove(name).unwrap_or(Service { kind: INTERNAL, ..Service::default() }).shown(state, stored, name))
}

/// A page of them.
pub fn list(call: &Call, world: &World) -> Result<Prepared<ResourcePage>, ApiError> {
    let (state, query, kind, one_mesh) = (&*call.state, &call.query, call.target.kind, call.target.one_mesh());
    if let Some(mesh) = one_mesh {
        require_mesh(world, kind, mesh)?;
    }
    let reads_all = call.caller.reads_all(kind, one_mesh);
    let is_readable = |mesh: &str, name: &str| reads_all || call.caller.reads(&Key::new(kind, mesh, name));
    let page = Page::parse(query)?;
    let (mut total, mut items) = (0, Vec::new());
    let mut take = |make: &dyn Fn() -> Ordered| {
        if page.holds(total) {
            items.push(make());
        }
        total += 1;
    };
    let meshes = world.list(Kind::Mesh).filter(|m| one_mesh.is_none_or(|name| m.name() == name));
    if kind == Kind::MeshInsight {
        let filter = Filter::parse(kind, query, &call.template())?;
        // It has none of the labels of its mesh.
        let wanted = |name: &str| filter.accepts(&Resource::new(Key::new(kind, "", name), Json::default()));
        meshes.filter(|m| wanted(m.name()) && is_readable("", m.name())).for_each(|m| take(&|| mesh_insight(world, m)));
    } else {
        let wanted = |name: &str| query.get("name").is_none_or(|n| name.contains(n));
        let given = query.get("type").filter(|t| !t.is_empty()).map(|t| t.to_lowercase());
        let types: Option<Vec<&str>> = given.as_deref().map(|t| t.split(',').map(str::trim).collect());
        if types.iter().flatten().any(|t| !TYPES.contains(t)) {
            return Err(ApiError::bad_request("bad request: unsupported service type"));
        }
        for mesh in meshes {
            let all: Vec<_> = services(world, mesh).into_iter().flatten().collect();
            for (name, service) in
                all.iter().filter(|(name, s)| wanted(name) && is_readable(mesh.name(), name) && types.as_ref().is_none_or(|t| t.contains(&s.kind)))
            {
                take(&|| service.shown(state, mesh, name));
            }
        }
    }
    let next = page.next(total).map(|offset| query.link(&call.url(), offset));
    Ok(body::json(StatusCode::OK, &List { total, items, next }).into())
}
