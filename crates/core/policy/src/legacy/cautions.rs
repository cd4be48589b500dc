//! Warnings for the writer of a legacy policy or ExternalService whose effect is not what it seems
//! to say.

use super::{best_for_inbound, destinations, rank};
use ikada_model::{
    Json, Key, Kind, Mesh, Resource, Tags,
    kinds::{
        external_service::ExternalService, mesh_gateway::MeshGateway,
        proxy_template::ProxyTemplate, timeout::Timeout, traffic_log::TrafficLog,
        traffic_trace::TrafficTrace,
    },
    labels::TAG_SERVICE,
    mesh::MeshServicesMode,
};
use ikada_world::World;
use std::collections::BTreeSet;

/// Destinations of a written policy that are compared with those of the others.
const COMPARED: usize = 32;

/// The warnings about one write. There are none for other kinds.
pub fn cautions(world: &World, key: &Key, spec: &Json) -> Vec<String> {
    let Some(mesh) = world.mesh(&key.mesh).and_then(|mesh| mesh.view::<Mesh>()) else {
        return Vec::new();
    };
    let mut write = Write {
        world,
        mesh,
        resource: &Resource::new(key.clone(), spec.clone()),
        warnings: Vec::new(),
    };
    match key.kind {
        Kind::TrafficPermission => write.permission(),
        Kind::TrafficRoute => write.route(),
        Kind::Timeout => write.timeout(),
        Kind::Retry => write.on_outbounds(Some(Kind::MeshRetry)),
        Kind::HealthCheck => write.on_outbounds(Some(Kind::MeshHealthCheck)),
        Kind::CircuitBreaker => write.on_outbounds(Some(Kind::MeshCircuitBreaker)),
        Kind::TrafficLog => write.log(),
        Kind::TrafficTrace => write.trace(),
        Kind::ProxyTemplate => write.template(),
        Kind::VirtualOutbound => write.virtual_outbound(),
        Kind::ExternalService => write.external_service(),
        _ => {}
    }
    write.warnings
}

struct Write<'a> {
    world: &'a World,
    mesh: &'a Mesh,
    resource: &'a Resource,
    warnings: Vec<String>,
}

impl<'a> Write<'a> {
    fn all(&self, kind: Kind) -> impl Iterator<Item = &'a Resource> + use<'a> {
        self.world
            .list_in(kind, self.resource.mesh())
            .map(|resource| &**resource)
    }

    fn has_routes(&self) -> bool {
        self.all(Kind::TrafficRoute).next().is_some()
    }

    fn is_exclusive(&self) -> bool {
        self.mesh.mesh_services.mode == MeshServicesMode::Exclusive
    }

    fn has_egress(&self) -> bool {
        self.mesh.routing.zone_egress && self.mesh.mtls_enabled()
    }

    fn warn_if(&mut self, holds: bool, warning: &str) {
        self.warnings.extend(holds.then(|| warning.to_owned()));
    }

    fn permission(&mut self) {
        let own: Vec<&Tags> = destinations(self.resource).take(COMPARED).collect();
        let is_rival = |other: &&Resource| {
            other.key != self.resource.key
                && destinations(other).any(|a| own.iter().any(|b| tie(a, b)))
        };
        if let Some(rival) = self.all(Kind::TrafficPermission).find(is_rival) {
            let name = rival.name();
            self.warnings.push(format!(
                "destinations: {name:?} may match an inbound as closely as this policy, and then \
                 only the newer one applies in each zone"
            ));
        }
    }

    fn route(&mut self) {
        let for_all = |tags: &Tags| {
            tags.len() == 1 && tags.get(TAG_SERVICE).is_some_and(|service| service == "*")
        };
        let covers_all =
            super::sources(self.resource).any(for_all) && destinations(self.resource).any(for_all);
        let is_first = !self.has_routes();
        self.warn_if(
            is_first && !covers_all,
            "TrafficRoute: this is the first one in the mesh, and from now on an outbound that no \
             TrafficRoute matches closes its connections. Add one from \"*\" to \"*\"",
        );
        self.warn_if(
            is_first && !self.has_egress() && self.all(Kind::ExternalService).next().is_some(),
            "TrafficRoute: this is the first one in the mesh, and from now on sidecars need a \
             TrafficPermission to reach an ExternalService",
        );
    }

    /// Each of its sources names the service of a builtin gateway, so nothing about sidecars
    /// concerns it.
    fn is_for_gateways(&self) -> bool {
        let selectors = self
            .all(Kind::MeshGateway)
            .filter_map(|gateway| gateway.view::<MeshGateway>())
            .flat_map(|spec| &spec.selectors);
        let services: BTreeSet<&String> = selectors
            .filter_map(|selector| selector.tags.get(TAG_SERVICE))
            .filter(|name| *name != "*")
            .collect();
        !services.is_empty()
            && super::sources(self.resource).all(|tags| {
                tags.get(TAG_SERVICE)
                    .is_some_and(|service| services.contains(service))
            })
    }

    fn on_outbounds(&mut self, successor: Option<Kind>) {
        if self.is_for_gateways() {
            return;
        }
        let kind = self.resource.kind();
        self.warn_if(
            !self.has_routes(),
            &format!(
                "{kind}: it has no effect on the outbounds of sidecars while the mesh has no \
                 TrafficRoute"
            ),
        );
        if let Some(other) = successor
            .and_then(|successor| self.all(successor).next())
            .filter(|_| self.has_routes())
        {
            self.warnings.push(format!(
                "{kind}: a {} overrides it where both apply, and the mesh has {:?}",
                other.kind(),
                other.name()
            ));
        }
    }

    fn timeout(&mut self) {
        self.on_outbounds(Some(Kind::MeshTimeout));
        let Some(Timeout { conf, .. }) = self
            .resource
            .view::<Timeout>()
            .filter(|_| !self.is_for_gateways())
        else {
            return;
        };
        self.warn_if(
            conf.connect_timeout.is_some(),
            "conf.connectTimeout: it has no effect on sidecars, as in Kuma. Set connectionTimeout \
             in a MeshTimeout",
        );
        let http = conf.http.clone().unwrap_or_default();
        for (field, value) in [
            ("idleTimeout", http.idle_timeout),
            ("maxStreamDuration", http.max_stream_duration),
        ] {
            self.warn_if(
                value.is_some(),
                &format!(
                    "conf.http.{field}: on sidecars it applies only to gRPC services, as in Kuma. \
                     Set it in a MeshTimeout"
                ),
            );
        }
    }

    fn log(&mut self) {
        self.on_outbounds(None);
        let is_lost = self
            .resource
            .view::<TrafficLog>()
            .is_some_and(|log| log.conf.successor(self.mesh).is_none());
        self.warn_if(
            is_lost,
            "conf.backend: the Mesh has no such logging backend, so nothing is logged",
        );
    }

    fn trace(&mut self) {
        let is_lost = self
            .resource
            .view::<TrafficTrace>()
            .is_some_and(|trace| trace.conf.backend(self.mesh).is_none());
        self.warn_if(
            is_lost,
            "conf.backend: the Mesh has no such tracing backend, so nothing is traced",
        );
    }

    fn template(&mut self) {
        let Some(ProxyTemplate { conf, .. }) = self.resource.view::<ProxyTemplate>() else {
            return;
        };
        self.warn_if(
            !conf
                .imports
                .iter()
                .any(|profile| profile == "default-proxy" || profile == "gateway-proxy"),
            "conf.imports: without default-proxy or gateway-proxy, the selected proxies lose all \
             their generated listeners and clusters",
        );
    }

    fn virtual_outbound(&mut self) {
        self.warn_if(
            self.is_exclusive(),
            "VirtualOutbound: it has no effect while meshServices.mode is Exclusive. Use a \
             HostnameGenerator",
        );
    }

    fn external_service(&mut self) {
        let Some(service) = self.resource.view::<ExternalService>() else {
            return;
        };
        if self.has_egress() {
            return;
        }
        if best_for_inbound(self.all(Kind::TrafficPermission), &service.tags).is_some() {
            return;
        }
        self.warn_if(
            !self.has_routes(),
            "ExternalService: the mesh has no TrafficRoute, so every sidecar may reach it without \
             a TrafficPermission",
        );
        self.warn_if(
            self.has_routes(),
            "ExternalService: no TrafficPermission selects it, so no sidecar can reach it",
        );
    }
}

/// Both have the same rank, and some inbound may fit both.
fn tie(a: &Tags, b: &Tags) -> bool {
    rank(a) == rank(b)
        && a.iter().all(|(key, value)| {
            b.get(key)
                .is_none_or(|other| value == other || value == "*" || other == "*")
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn resource(kind: Kind, name: &str, spec: Value) -> Resource {
        Resource::new(Key::new(kind, "m", name), Json::from_value(&spec))
    }

    fn between(kind: Kind, service: &str, conf: Value) -> Resource {
        resource(
            kind,
            service,
            json!({
                "sources": [{"match": {TAG_SERVICE: "*"}}],
                "destinations": [{"match": {TAG_SERVICE: service}}],
                "conf": conf,
            }),
        )
    }

    fn warnings(stored: &[&Resource], written: &Resource) -> String {
        let all = stored
            .iter()
            .copied()
            .cloned()
            .chain([resource(Kind::Mesh, "m", json!({}))])
            .collect();
        cautions(&crate::testing::world(all), &written.key, &written.spec).join("\n")
    }

    #[test]
    fn a_timeout_names_what_has_no_effect() {
        let route = between(Kind::TrafficRoute, "*", json!({}));
        let request = between(
            Kind::Timeout,
            "web",
            json!({"http": {"requestTimeout": "1s"}}),
        );
        assert_eq!(warnings(&[&route], &request), "");
        assert!(warnings(&[], &request).contains("while the mesh has no TrafficRoute"));
        assert!(
            warnings(
                &[&route, &resource(Kind::MeshTimeout, "t", json!({}))],
                &request
            )
            .contains("a MeshTimeout overrides it")
        );
        assert!(
            warnings(
                &[&route],
                &between(Kind::Timeout, "web", json!({"connectTimeout": "1s"}))
            )
            .starts_with("conf.connectTimeout: it has no effect")
        );
    }

    #[test]
    fn external_services_say_whether_permissions_apply() {
        let pay = resource(
            Kind::ExternalService,
            "pay",
            json!({"networking": {"address": "pay.test:80"}, "tags": {TAG_SERVICE: "pay"}}),
        );
        let route = between(Kind::TrafficRoute, "*", json!({}));
        let permission = between(Kind::TrafficPermission, "pay", json!({}));
        assert!(warnings(&[], &pay).contains("every sidecar may reach it"));
        assert_eq!(warnings(&[&pay], &permission), "");
        assert!(warnings(&[&route], &pay).contains("no TrafficPermission selects it"));
        assert_eq!(
            [
                warnings(&[&route, &permission], &pay),
                warnings(&[&route, &pay], &permission)
            ],
            ["", ""]
        );
        assert!(warnings(&[&pay], &route).contains("sidecars need a TrafficPermission"));
    }

    #[test]
    fn the_first_route_should_cover_everything() {
        let all = between(Kind::TrafficRoute, "*", json!({}));
        let web = between(Kind::TrafficRoute, "web", json!({}));
        assert!(warnings(&[], &web).contains("closes its connections"));
        assert_eq!([warnings(&[], &all), warnings(&[&all], &web)], ["", ""]);
    }
}
