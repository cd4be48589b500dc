//! Checks MeshGateways, the routes of their listeners, and outbounds to the gateways of other
//! meshes.

use super::{Check, pairs};
use crate::{
    PolicySpec, Proxy,
    gateway::{Listener, cross_mesh, hostname, listeners, selects},
    matching::is_per_host,
    select::tags_match,
};
use ikada_model::{
    Dataplane, JsonExt, Kind, Mesh, Resource, Tags, TargetRefKind,
    kinds::{
        mesh_gateway::{MeshGateway, Protocol},
        zone_ingress::ZoneIngress,
    },
    labels::{self, TAG_SERVICE},
};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

pub(super) fn is_http(listener: &Listener<'_>) -> bool {
    matches!(listener.spec.protocol, Protocol::Http | Protocol::Https)
}

/// The listeners of a builtin gateway. Any other proxy has none.
pub(super) fn listeners_of<'a>(proxy: &Proxy<'a>) -> impl Iterator<Item = Listener<'a>> + use<'a> {
    let dataplane = proxy.dataplane;
    proxy
        .gateway
        .and_then(|gateway| gateway.view::<MeshGateway>())
        .into_iter()
        .flat_map(move |spec| listeners(spec, dataplane))
}

/// Whether a MeshGatewayRoute has rules for this listener.
pub(super) fn routes(route: &Resource, listener: &Listener<'_>) -> bool {
    route.spec.value()["conf"]
        .get(if is_http(listener) { "http" } else { "tcp" })
        .is_some()
        && selects(route, &listener.tags)
}

impl<'a> Check<'a> {
    /// The builtin gateways that a MeshGateway's selectors match. Of those with the same zone and
    /// tags, one stands for all.
    pub(super) fn gateways_for(&self, gateway: &Resource) -> Vec<Proxy<'a>> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::new();
        for selector in gateway
            .view::<MeshGateway>()
            .into_iter()
            .flat_map(|spec| &spec.selectors)
        {
            for resource in self.labelled(Kind::Dataplane, &selector.tags) {
                let own = resource
                    .view::<Dataplane>()
                    .filter(|dp| dp.is_builtin_gateway())
                    .and_then(|dp| dp.networking.gateway.as_ref());
                if own.is_some_and(|own| {
                    tags_match(&selector.tags, &own.tags)
                        && seen.insert((resource.zone(), &own.tags))
                }) {
                    // Finding its MeshGateway and listeners reads all of them.
                    self.all(Kind::MeshGateway).for_each(drop);
                    found.extend(Proxy::new(self.world, resource));
                }
            }
        }
        found
    }

    /// The builtin gateways that have listeners.
    pub(super) fn gateways(&self) -> Vec<Proxy<'a>> {
        let is_served = |proxy: &Proxy<'_>, gateway: &Resource| {
            proxy.gateway.is_some_and(|own| own.key == gateway.key)
        };
        let served = |gateway: &'a Arc<Resource>| {
            self.gateways_for(gateway)
                .into_iter()
                .filter(move |proxy| is_served(proxy, gateway))
        };
        self.all(Kind::MeshGateway).flat_map(served).collect()
    }

    /// Whether a listener of a builtin gateway has these tags.
    pub(super) fn has_listener(&self, tags: &Tags) -> bool {
        self.gateways()
            .iter()
            .flat_map(listeners_of)
            .any(|listener| tags_match(tags, &listener.tags))
    }

    /// Whether a cross-mesh gateway of any mesh has this service tag.
    pub(super) fn is_cross_mesh_service(&self, service: &str) -> bool {
        let offered = self
            .bounded(self.world.list(Kind::MeshGateway))
            .filter(|gateway| cross_mesh::is_offered(gateway));
        let mut selectors = offered
            .filter_map(|gateway| gateway.view::<MeshGateway>())
            .flat_map(|spec| &spec.selectors);
        selectors.any(|selector| {
            selector
                .tags
                .get(TAG_SERVICE)
                .is_some_and(|name| name == service)
        })
    }

    /// Looks for the cross-mesh listener that tags with `kuma.io/mesh` lead to. `None` for other
    /// tags. The error says why there is none.
    pub(super) fn cross_mesh(&self, tags: &Tags) -> Option<Result<(), String>> {
        let mesh = tags.get(labels::MESH)?;
        if !self.mesh.mtls_enabled() {
            return Some(Err("traffic between meshes needs mtls in both, and this \
                             mesh has none"
                .to_owned()));
        }
        self.sources
            .borrow_mut()
            .extend([Kind::Dataplane, Kind::MeshGateway].map(|kind| (kind, mesh.clone())));
        let mut wanted = tags.clone();
        let service = tags.get(TAG_SERVICE)?;
        wanted.remove(labels::MESH);
        let dataplanes = self
            .world
            .dataplanes_of_service(mesh, service)
            .take_while(|r| self.pay_for(r));
        let local = dataplanes
            .flat_map(|r| cross_mesh::listeners_of(self.world, r))
            .map(|listener| tags_match(&wanted, &listener.tags));
        let ingresses = self
            .world
            .list(Kind::ZoneIngress)
            .filter_map(|r| r.view::<ZoneIngress>());
        let remote = self
            .bounded(ingresses.flat_map(|ingress| &ingress.available_services))
            .filter(|offer| offer.mesh == *mesh);
        let exists = local
            .chain(remote.map(|offer| tags_match(&wanted, &offer.tags)))
            .any(|fits| fits);
        Some(
            match self.world.mesh(mesh).and_then(|other| other.view::<Mesh>()) {
                None => Err(format!("mesh {mesh:?} does not exist")),
                Some(other) if !other.mtls_enabled() => Err(format!(
                    "traffic between meshes needs mtls in both, and mesh {mesh:?} has none"
                )),
                Some(_) if exists => Ok(()),
                Some(_) => Err(format!(
                    "no crossMesh listener of mesh {mesh:?} has the tags {}",
                    pairs(&wanted)
                )),
            },
        )
    }
}

/// Checks a MeshGateway that the world has.
pub(super) fn gateway(check: &Check<'_>) {
    let proxies = check.gateways_for(check.resource);
    let chosen: Vec<&Arc<Resource>> = proxies.iter().filter_map(|proxy| proxy.gateway).collect();
    if proxies.is_empty() {
        check.warn(
            "selectors",
            "no Dataplane with a BUILTIN gateway has these tags, so nothing listens",
        );
    } else if let Some(other) = chosen.first().filter(|_| {
        chosen
            .iter()
            .all(|gateway| gateway.key != check.resource.key)
    }) {
        check.warn(
            "selectors",
            &format!(
                "a gateway follows only the closest or newest MeshGateway, which is {:?}",
                other.display_name()
            ),
        );
    }
    let all = check
        .resource
        .view::<MeshGateway>()
        .into_iter()
        .flat_map(|spec| spec.listeners());
    for (i, _) in all
        .enumerate()
        .filter(|(_, listener)| listener.cross_mesh && !check.mesh.mtls_enabled())
    {
        check.warn(
            &format!("conf.listeners[{i}].crossMesh"),
            "traffic between meshes needs mtls, and this mesh has none",
        );
    }
}

/// Warns of the host names in a list that no listener could accept.
fn hostnames(check: &Check<'_>, path: &str, names: &Value) {
    for (i, name) in names.items().iter().enumerate() {
        name.as_str()
            .and_then(hostname::flaw)
            .iter()
            .for_each(|why| check.warn(&format!("{path}[{i}]"), why));
    }
}

/// Checks a MeshGatewayRoute.
pub(super) fn gateway_route(check: &Check<'_>) {
    hostnames(
        check,
        "conf.http.hostnames",
        &check.written.value()["conf"]["http"]["hostnames"],
    );
    if !check
        .gateways()
        .iter()
        .flat_map(listeners_of)
        .any(|listener| routes(check.resource, &listener))
    {
        check.warn(
            "selectors",
            "no gateway has a listener with these tags and the route's protocol",
        );
    }
}

/// Checks a policy that selects listeners of a MeshGateway.
pub(super) fn policy(check: &Check<'_>, spec: &PolicySpec) {
    let kind = check.resource.kind();
    if spec.target_ref.kind != TargetRefKind::MeshGateway
        || !matches!(
            kind,
            Kind::MeshHTTPRoute | Kind::MeshTCPRoute | Kind::MeshRetry
        )
    {
        return;
    }
    spec.to.iter().enumerate().for_each(|(i, item)| {
        hostnames(
            check,
            &format!("spec.to[{i}].hostnames"),
            &item.conf["hostnames"],
        )
    });
    let mut selected: Vec<Listener<'_>> = Vec::new();
    for proxy in check.gateways() {
        let keys = proxy
            .select(check.world, check.resource, spec)
            .unwrap_or_default()
            .gateway_listeners;
        selected.extend(
            check
                .bounded(listeners_of(&proxy))
                .filter(|listener| keys.contains(&listener.key)),
        );
    }
    if selected.is_empty() {
        return;
    }
    if kind != Kind::MeshRetry
        && selected
            .iter()
            .all(|listener| is_http(listener) != (kind == Kind::MeshHTTPRoute))
    {
        let protocols = if kind == Kind::MeshHTTPRoute {
            "HTTP or HTTPS"
        } else {
            "TCP or TLS"
        };
        return check.warn(
            "spec.targetRef",
            &format!(
                "a {kind} applies only to listeners with the protocol {protocols}, and it selects \
                 none"
            ),
        );
    }
    for (i, item) in spec.to.iter().enumerate() {
        if item.conf.get("grpc").is_some() && item.conf.get("http").is_none() {
            check.warn(
                &format!("spec.to[{i}].default.grpc"),
                "a gateway retries by `http`, whatever the protocol of the backend is",
            );
        }
        for (j, name) in item.conf["hostnames"]
            .items()
            .iter()
            .filter_map(|name| name.as_str())
            .enumerate()
        {
            let name = name.to_ascii_lowercase();
            let accepts = |listener: &Listener<'_>| {
                is_http(listener) && hostname::intersection(&name, &listener.key.hostname).is_some()
            };
            if hostname::flaw(&name).is_none() && !check.bounded(selected.iter()).any(accepts) {
                check.warn(
                    &format!("spec.to[{i}].hostnames[{j}]"),
                    &format!("no selected listener accepts the host name {name:?}"),
                );
            }
        }
    }
}

/// Warns if tags select only some of the listeners that get one conf of the policy's kind.
pub(super) fn listener_tags(check: &Check<'_>, spec: &PolicySpec) {
    let kind = check.resource.kind();
    let is_exempt = is_per_host(kind)
        || matches!(
            kind,
            Kind::MeshHTTPRoute
                | Kind::MeshTCPRoute
                | Kind::MeshTrafficPermission
                | Kind::MeshPassthrough
        );
    if is_exempt || spec.target_ref.tags.is_empty() {
        return;
    }
    let is_per_proxy = spec.default.is_some();
    for proxy in check.gateways() {
        let selection = proxy.select(check.world, check.resource, spec);
        let selected = BTreeSet::from_iter(selection.unwrap_or_default().gateway_listeners);
        let ports = BTreeSet::from_iter(selected.iter().map(|key| key.listener.port));
        let is_included = |other: &Listener<'_>| {
            !selected.contains(&other.key) && (is_per_proxy || ports.contains(&other.spec.port))
        };
        if !selected.is_empty()
            && let Some(other) = check.bounded(listeners_of(&proxy)).find(is_included)
        {
            let scope = if is_per_proxy { "gateway" } else { "port" };
            let message = format!(
                "a {scope} has one {kind} conf, so this one also applies to the host {:?} on port \
                 {}, and a policy for that host can replace it",
                other.key.hostname, other.spec.port
            );
            return check.tell("spec.targetRef.tags", &message);
        }
    }
}
