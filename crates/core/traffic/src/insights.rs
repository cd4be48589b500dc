//! The health of proxies, and the counts of a mesh's `kuma.io/service` services. The API shows
//! them, and a global stores them for its zones.

use ikada_api_types::insights::{ProxyCounts, ServiceInsight};
use ikada_model::{
    Dataplane, DataplaneInsight, JsonExt, Kind, Mesh, Resource,
    dataplane::GatewayType,
    kinds::external_service::ExternalService,
    labels::{TAG_SERVICE, ZONE},
    mesh::MeshServicesMode,
};
use ikada_world::World;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The health of a proxy or a service.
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
    let inbounds = &dp.networking.inbound;
    let listeners = &dp.networking.listeners;
    let ready = inbounds.iter().filter(|i| i.is_healthy()).count()
        + listeners
            .iter()
            .filter(|l| l.state == ikada_model::dataplane::State::Ready)
            .count();
    match (online, dp.is_gateway()) {
        (false, _) => State::Offline,
        (true, true) => State::Online,
        (true, false) if ready == inbounds.len() + listeners.len() => State::Online,
        (true, false) if ready == 0 => State::Offline,
        (true, false) => State::PartiallyDegraded,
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

/// The type of a service that proxies of the mesh offer.
pub const INTERNAL: &str = "internal";
/// The type of an ExternalService.
pub const EXTERNAL: &str = "external";
/// All types of services.
pub const TYPES: [&str; 4] = [INTERNAL, EXTERNAL, "gateway_delegated", "gateway_builtin"];

impl Service {
    /// An internal service that no proxy offers.
    pub fn unserved() -> Self {
        Service {
            kind: INTERNAL,
            ..Service::default()
        }
    }

    fn of_stored(stored: &Value) -> Self {
        let count = |field: &str| stored["dataplanes"][field].as_u64().unwrap_or(0);
        let kind = TYPES.into_iter().find(|it| stored["serviceType"] == *it);
        let zones = stored["zones"].items().iter().filter_map(Value::as_str);
        let issued = stored["issuedBackends"].as_object().into_iter().flatten();
        let address = stored["addressPort"].as_str().unwrap_or_default();

        Service {
            online: count("online"),
            offline: count("offline"),
            status: Some(stored["status"].as_str().unwrap_or("none").to_owned()),
            kind: kind.unwrap_or(INTERNAL),
            zones: zones.map(str::to_owned).collect(),
            issued: issued
                .filter_map(|(k, n)| Some((k.clone(), n.as_u64()?)))
                .collect(),
            address: address.to_owned(),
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

    /// The insight that the API shows. An internal service answers below `domain` at `port`.
    pub fn insight(
        &self,
        mesh: &Resource,
        name: &str,
        (domain, port): (&str, u32),
    ) -> ServiceInsight {
        ServiceInsight {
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
            dataplanes: ProxyCounts {
                total: self.online + self.offline,
                online: self.online,
                offline: self.offline,
                partially_degraded: 0,
            },
            issued_backends: self.issued.clone(),
            service_type: if self.kind == INTERNAL {
                String::new()
            } else {
                self.kind.to_owned()
            },
            status: if self.status() == "none" {
                String::new()
            } else {
                self.status().to_owned()
            },
            zones: self.zones.iter().cloned().collect(),
        }
    }
}

/// Whether the mesh has only MeshServices.
pub fn is_exclusive(mesh: &Resource) -> bool {
    mesh.view::<Mesh>()
        .is_some_and(|m| m.mesh_services.mode == MeshServicesMode::Exclusive)
}

/// The services of a mesh that are known by tags. Where MeshServices have taken their place,
/// delegated gateways are left: they have none.
fn count_services(world: &World, mesh: &Resource) -> BTreeMap<String, Service> {
    let exclusive = is_exclusive(mesh);
    let counts = |dp: &&Dataplane| {
        !exclusive
            || dp
                .networking
                .gateway
                .as_ref()
                .is_some_and(|g| g.kind == GatewayType::Delegated)
    };
    let mut all: BTreeMap<String, Service> = BTreeMap::new();
    for r in world.list_in(Kind::Dataplane, mesh.name()) {
        let Some(dp) = r.view::<Dataplane>().filter(counts) else {
            continue;
        };
        let insight = world
            .find(Kind::DataplaneInsight, mesh.name(), r.name())
            .and_then(|i| i.view::<DataplaneInsight>());
        let online = insight.is_some_and(DataplaneInsight::is_online);
        let gateway = dp.networking.gateway.as_ref();
        // As in Kuma, each inbound counts: a Dataplane with two ports of a service counts twice.
        let inbounds = dp
            .networking
            .inbound
            .iter()
            .map(|i| (&i.tags, i.is_healthy()));
        for (tags, is_healthy) in inbounds.chain(gateway.map(|g| (&g.tags, true))) {
            let Some(service) = tags.get(TAG_SERVICE).filter(|service| !service.is_empty()) else {
                continue;
            };
            let s = all.entry(service.clone()).or_default();
            *if online && is_healthy {
                &mut s.online
            } else {
                &mut s.offline
            } += 1;
            s.kind = match gateway.map(|g| g.kind) {
                None => INTERNAL,
                Some(GatewayType::Delegated) => "gateway_delegated",
                Some(GatewayType::Builtin) => "gateway_builtin",
            };
            s.zones.extend(tags.get(ZONE).cloned());
            if let Some(backend) = insight
                .and_then(|i| i.mtls.as_ref())
                .map(|m| &*m.issued_backend)
                .filter(|b| !b.is_empty())
            {
                *s.issued.entry(backend.to_owned()).or_default() += 1;
            }
        }
    }
    for r in world
        .list_in(Kind::ExternalService, mesh.name())
        .filter(|_| !exclusive)
    {
        let Some(spec) = r.view::<ExternalService>() else {
            continue;
        };
        let Some(service) = spec.tags.get(TAG_SERVICE) else {
            continue;
        };
        let s = all.entry(service.clone()).or_default();
        s.kind = EXTERNAL;
        // Nobody looks whether it is there.
        s.status = Some("not_available".to_owned());
        s.address.clone_from(&spec.networking.address);
        s.zones.extend(spec.tags.get(ZONE).cloned());
    }
    all
}

/// The spec of the ServiceInsight of a mesh, as a global sends it to its zones; `None` without
/// services.
pub fn service_insight(world: &World, mesh: &Resource) -> Option<Value> {
    let stored = |s: &Service| {
        json!({
            "status": s.status(),
            "dataplanes": {"online": s.online, "offline": s.offline},
            "issuedBackends": s.issued,
            "serviceType": s.kind,
            "addressPort": s.address,
            "zones": s.zones,
        })
    };
    let all = Some(count_services(world, mesh)).filter(|all| !all.is_empty())?;
    Some(json!({
        "services": all.iter().map(
            |(name, service)| (name, stored(service))
        ).collect::<Value>(),
    }))
}

/// The services that are counted here. A mesh without proxies has those of its stored
/// ServiceInsights.
pub fn services(world: &World, mesh: &Resource) -> Option<BTreeMap<String, Service>> {
    let all = count_services(world, mesh);
    if !all.is_empty() {
        return Some(all);
    }
    let mut stored = world
        .list_in(Kind::ServiceInsight, mesh.name())
        .filter(|_| !is_exclusive(mesh))
        .peekable();
    stored.peek()?;
    let each = stored.filter_map(|r| r.spec.value().get("services")?.as_object());
    Some(
        each.flatten()
            .map(|(name, v)| (name.clone(), Service::of_stored(v)))
            .collect(),
    )
}
