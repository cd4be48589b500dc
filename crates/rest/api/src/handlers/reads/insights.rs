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
use ikada_api_types::insights::StatusCounts;
use ikada_model::{
    Dataplane, DataplaneInsight, Json, Key, Kind, Resource, dataplane::GatewayType, rest,
};
use ikada_traffic::insights::{EXTERNAL, Service, State, TYPES, is_exclusive, services, state_of};
use ikada_world::World;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Numbers by name, without zeros: so Kuma writes them.
fn numbers<const N: usize>(all: [(&str, u64); N]) -> Value {
    all.into_iter()
        .filter(|(_, n)| *n > 0)
        .map(|(name, n)| (name.to_owned(), Value::from(n)))
        .collect::<Map<_, _>>()
        .into()
}

/// Maps by name, without the empty ones, as Kuma writes them.
fn maps<const N: usize>(all: [(&str, Map<String, Value>); N]) -> Map<String, Value> {
    all.into_iter()
        .filter(|(_, map)| !map.is_empty())
        .map(|(name, map)| (name.to_owned(), map.into()))
        .collect()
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

/// Proxies or services, counted by their state.
#[derive(Default)]
pub struct Proxies {
    pub counts: StatusCounts,
}

impl Proxies {
    /// One more; of some the state is not known.
    pub fn add(&mut self, state: Option<State>) {
        self.counts.total += 1;
        match state {
            Some(State::Online) => self.counts.online += 1,
            Some(State::PartiallyDegraded) => self.counts.partially_degraded += 1,
            Some(State::Offline) => self.counts.offline += 1,
            None => {}
        }
    }
    fn shown(&self) -> Value {
        numbers([
            ("total", self.counts.total),
            ("online", self.counts.online),
            ("offline", self.counts.offline),
            ("partiallyDegraded", self.counts.partially_degraded),
        ])
    }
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

/// The versions of a proxy's latest stream. Building the tree of each insight would take most of
/// the time of a large mesh's insight.
fn last_versions(insight: &Resource) -> Option<Versions> {
    #[derive(Deserialize)]
    struct Stream {
        version: Option<Versions>,
    }
    #[derive(Deserialize)]
    struct Streams {
        subscriptions: Vec<Stream>,
    }
    serde_json::from_str::<Streams>(insight.spec.text())
        .ok()?
        .subscriptions
        .pop()?
        .version
}

fn mesh_insight(world: &World, mesh: &Resource) -> Ordered {
    let name = mesh.name();
    let mut m = meta(mesh, Kind::MeshInsight, name);
    let mut proxies = Proxies::default();
    let mut by_type: [Proxies; 4] = Default::default();
    let mut sidecars = BTreeMap::<String, Proxies>::new();
    let mut envoys = BTreeMap::<String, Proxies>::new();
    let mut issued = BTreeMap::<String, Proxies>::new();
    let mut supported = BTreeMap::<String, Proxies>::new();
    for r in world.list_in(Kind::Dataplane, name) {
        let Some(dp) = r.view::<Dataplane>() else {
            continue;
        };
        let insight = world.find(Kind::DataplaneInsight, name, r.name());
        let state = state_of(dp, insight.and_then(|i| i.view()));
        proxies.add(Some(state));
        let types: &[usize] = match dp.networking.gateway.as_ref().map(|g| g.kind) {
            None => &[0],
            Some(GatewayType::Builtin) => &[1, 2],
            Some(GatewayType::Delegated) => &[1, 3],
        };
        by_type
            .iter_mut()
            .enumerate()
            .filter(|(i, _)| types.contains(i))
            .for_each(|(_, t)| t.add(Some(state)));
        let Versions { kuma_dp, envoy } =
            insight.and_then(|i| last_versions(i)).unwrap_or_default();
        for (all, program) in [(&mut sidecars, kuma_dp), (&mut envoys, envoy)] {
            all.entry(program.version.unwrap_or_else(|| "unknown".to_owned()))
                .or_default()
                .add(Some(state));
        }
        let Some(certificate) = insight.and_then(|i| i.view::<DataplaneInsight>()?.mtls.as_ref())
        else {
            continue;
        };
        if !certificate.issued_backend.is_empty() {
            issued
                .entry(certificate.issued_backend.to_string())
                .or_default()
                .add(Some(state));
        }
        for backend in &certificate.supported_backends {
            supported
                .entry(backend.to_string())
                .or_default()
                .add(Some(state));
        }
    }
    let shown = |all: &BTreeMap<String, Proxies>| {
        all.iter()
            .map(|(k, p)| (k.clone(), p.shown()))
            .collect::<Map<_, _>>()
    };
    let counts = Kind::all()
        .filter(|k| k.is_mesh_scoped() && !k.descriptor().insight)
        .map(|k| (k, world.list_in(k, name).count()));
    let counts: Vec<(Kind, Value)> = counts
        .filter(|(_, n)| *n > 0)
        .map(|(k, n)| (k, json!({"total": n})))
        .collect();
    let of = |wanted: fn(Kind) -> bool| {
        counts
            .iter()
            .filter(|(k, _)| wanted(*k))
            .map(|(k, n)| (k.name().to_owned(), n.clone()))
            .collect::<Map<String, Value>>()
    };
    let [standard, gateway, builtin, delegated] = &by_type;
    let by_type = json!({
        "standard": standard.shown(),
        "gateway": gateway.shown(),
        "gatewayBuiltin": builtin.shown(),
        "gatewayDelegated": delegated.shown(),
    });
    m.insert("dataplanes".into(), proxies.shown());
    m.extend(maps([
        ("policies", of(|k| k.descriptor().policy.is_some())),
        ("resources", of(|_| true)),
    ]));
    m.insert(
        "dpVersions".into(),
        maps([("kumaDp", shown(&sidecars)), ("envoy", shown(&envoys))]).into(),
    );
    m.insert(
        "mTLS".into(),
        maps([
            ("issuedBackends", shown(&issued)),
            ("supportedBackends", shown(&supported)),
        ])
        .into(),
    );
    if !is_exclusive(mesh)
        && let Some(all) = services(world, mesh).filter(|all| !all.is_empty())
    {
        let external = all.values().filter(|s| s.kind == EXTERNAL).count() as u64;
        let total = all.len() as u64;
        m.insert(
            "services".into(),
            numbers([
                ("total", total),
                ("internal", total - external),
                ("external", external),
            ]),
        );
    }
    m.insert("dataplanesByType".into(), by_type);
    Ordered(Value::Object(m))
}

fn service_insight(state: &ApiState, mesh: &Resource, name: &str, service: &Service) -> Ordered {
    let (domain, port) = &state.options.service_names;
    Ordered(json!(service.insight(mesh, name, (domain, *port))))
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

fn count_one(
    state: &ApiState,
    world: &World,
    (kind, mesh, name): (Kind, &str, &str),
) -> Result<Ordered, ApiError> {
    require_mesh(world, kind, mesh)?;
    let not_found = || ApiError::not_found(title::GET);
    if kind == Kind::MeshInsight {
        return world
            .mesh(name)
            .map(|m| mesh_insight(world, m))
            .ok_or_else(not_found);
    }
    let stored = world.mesh(mesh).ok_or_else(not_found)?;
    let mut all = services(world, stored).ok_or_else(not_found)?;
    Ok(service_insight(
        state,
        stored,
        name,
        &all.remove(name).unwrap_or_else(Service::unserved),
    ))
}

/// A page of them.
pub fn list(call: &Call, world: &World) -> Result<Prepared<ResourcePage>, ApiError> {
    let state = &*call.state;
    let query = &call.query;
    let kind = call.target.kind;
    let one_mesh = call.target.one_mesh();
    if let Some(mesh) = one_mesh {
        require_mesh(world, kind, mesh)?;
    }
    let reads_all = call.caller.reads_all(kind, one_mesh);
    let is_readable =
        |mesh: &str, name: &str| reads_all || call.caller.reads(&Key::new(kind, mesh, name));
    let page = Page::parse(query)?;
    let mut total = 0;
    let mut items = Vec::new();
    let mut take = |make: &dyn Fn() -> Ordered| {
        if page.holds(total) {
            items.push(make());
        }
        total += 1;
    };
    let meshes = world
        .list(Kind::Mesh)
        .filter(|m| one_mesh.is_none_or(|name| m.name() == name));
    if kind == Kind::MeshInsight {
        let filter = Filter::parse(kind, query, &call.template())?;
        // It has none of the labels of its mesh.
        let wanted =
            |name: &str| filter.accepts(&Resource::new(Key::new(kind, "", name), Json::default()));
        meshes
            .filter(|m| wanted(m.name()) && is_readable("", m.name()))
            .for_each(|m| take(&|| mesh_insight(world, m)));
    } else {
        let wanted = |name: &str| query.get("name").is_none_or(|n| name.contains(n));
        let given = query.non_empty("type").map(|t| t.to_lowercase());
        let types: Option<Vec<&str>> = given
            .as_deref()
            .map(|t| t.split(',').map(str::trim).collect());
        if types.iter().flatten().any(|t| !TYPES.contains(t)) {
            return Err(ApiError::bad_request(
                "bad request: unsupported service type",
            ));
        }
        for mesh in meshes {
            let all: Vec<_> = services(world, mesh).into_iter().flatten().collect();
            for (name, service) in all.iter().filter(|(name, s)| {
                wanted(name)
                    && is_readable(mesh.name(), name)
                    && types.as_ref().is_none_or(|t| t.contains(&s.kind))
            }) {
                take(&|| service_insight(state, mesh, name, service));
            }
        }
    }
    let next = page
        .next(total)
        .map(|offset| query.link(&call.url(), offset));
    Ok(body::json(StatusCode::OK, &List { total, items, next }).into())
}
