//! Finds the policies that a question about one proxy needs, without reading the others.
//!
//! A mesh may have a policy for each of its services that selects every proxy. The rules for some
//! services depend only on the policies for them, for their routes, for the backends of those, and
//! for the members of a MeshMultiZoneService among all these.

use crate::{
    PolicySpec, Proxy, backend::each_backend_ref, http_route::item_conf, index::by_name,
    inheritance, resource::charged, select::labels_match,
};
use ikada_model::{BackendRef, Kind, Resource, labels::DISPLAY_NAME};
use ikada_world::{SelectorTerm, World};
use std::{collections::BTreeSet, sync::Arc};

/// A proxy, and the destinations for which its rules are needed.
pub struct PolicyScope<'a> {
    world: &'a World,
    mesh: &'a str,
    terms: Vec<SelectorTerm>,
    /// The display names of the services and routes. It is `None` for all.
    destinations: Option<BTreeSet<String>>,
}

impl<'a> PolicyScope<'a> {
    /// All traffic of a proxy.
    pub fn whole(world: &'a World, proxy: &Proxy<'a>) -> Self {
        PolicyScope {
            world,
            mesh: proxy.resource.mesh(),
            terms: proxy.terms(),
            destinations: None,
        }
    }

    /// The proxy itself, its inbounds, and its calls to the services or by the routes that have
    /// these display names or `kuma.io/service` tags. Its rules for others are incomplete.
    pub fn of_destinations<'n>(
        world: &'a World,
        proxy: &Proxy<'a>,
        names: impl IntoIterator<Item = &'n str>,
    ) -> Self {
        let mut scope = PolicyScope::whole(world, proxy);
        scope.destinations = Some(BTreeSet::new());
        scope.add(names.into_iter().map(str::to_owned).collect());
        scope.add(scope.routes_and_backends());
        scope
    }

    /// At least the targetRef policies of a kind that apply in this scope, ordered by name.
    pub fn candidates(&self, kind: Kind) -> Vec<&'a Arc<Resource>> {
        let PolicyScope { world, mesh, .. } = *self;
        if !world.has_any(kind, mesh) {
            return Vec::new();
        }

        let names = self.destinations.as_ref();
        let names = names.map(|all| Vec::from_iter(all.iter().map(String::as_str)));
        by_name(self.terms.iter().flat_map(|term| match &names {
            Some(names) => world.selecting_for(kind, mesh, *term, names),
            None => world.selecting(kind, mesh, *term),
        }))
    }

    /// Adds destinations, with the members from which they inherit.
    fn add(&mut self, mut names: Vec<String>) {
        let kind = Kind::MeshMultiZoneService;
        if self.world.has_any(kind, self.mesh) {
            let members = names
                .iter()
                .flat_map(|name| self.world.with_display_name(kind, self.mesh, name))
                .filter_map(|service| inheritance::members_of(self.world, service))
                .flat_map(|set| set.members);
            let members = Vec::from_iter(members.map(|it| it.display_name().to_owned()));
            names.extend(members);
        }

        self.destinations.get_or_insert_default().extend(names);
    }

    /// The names of the routes to the destinations so far, and of all that they may lead to.
    fn routes_and_backends(&self) -> Vec<String> {
        let mut names = Vec::new();
        if self.destinations.as_ref().is_some_and(BTreeSet::is_empty) {
            return names;
        }

        for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
            for route in self.candidates(kind) {
                names.push(route.display_name().to_owned());

                for item in route.view::<PolicySpec>().into_iter().flat_map(|it| &it.to) {
                    each_backend_ref(&item_conf(kind, item), &mut |reference| {
                        self.add_backend_names(reference, &mut names);
                    });
                }
            }
        }
        names
    }

    fn add_backend_names(&self, reference: &BackendRef, names: &mut Vec<String>) {
        let target = &reference.target_ref;
        if !target.name.is_empty() {
            names.push(target.name.clone());
        }

        if let Some(name) = target.labels.get(DISPLAY_NAME) {
            names.push(name.clone());
        } else if let Some(kind) = target.kind.resource()
            && !target.labels.is_empty()
        {
            let services = charged(self.world.candidates(kind, self.mesh, &target.labels))
                .filter(|service| labels_match(&target.labels, &service.labels));
            names.extend(services.map(|service| service.display_name().to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MatchOptions, match_policies, match_proxy, testing::world};
    use ikada_model::{Json, Key, Kri, Labels, mesh::installed};
    use serde_json::{Value, json};

    fn resource(kind: Kind, name: &str, spec: &Value) -> Resource {
        let labels = Labels::from([("app".to_owned(), name.to_owned())]);
        Resource::new(Key::new(kind, "m", name), Json::from_value(spec)).with_labels(labels)
    }

    fn timeout_for(kind: Kind, name: &str) -> Resource {
        let target = json!({"kind": kind.name(), "name": name});
        let item = json!({"targetRef": target, "default": {"http": {"requestTimeout": "1s"}}});
        resource(Kind::MeshTimeout, name, &json!({"to": [item]}))
    }

    /// Each service has a timeout. `anywhere` has the member `web`, whose route leads to `canary`.
    fn mesh() -> World {
        let ports = json!([{"port": 80, "appProtocol": "http"}]);
        let networking = json!({"address": "10.0.0.1", "inbound": [{"port": 80}]});
        let selector = json!({"meshService": {"matchLabels": {"app": "web"}}});
        let backend = json!({"kind": "MeshService", "labels": {"app": "canary"}, "port": 80});
        let rule = json!({"matches": [], "default": {"backendRefs": [backend]}});
        let route = json!({"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]});

        let mut all = vec![
            resource(Kind::Mesh, "m", &json!({})).with_labels(installed::labels()),
            resource(
                Kind::Dataplane,
                "client",
                &json!({"networking": networking}),
            ),
            resource(
                Kind::MeshMultiZoneService,
                "anywhere",
                &json!({"selector": selector, "ports": ports}),
            ),
            resource(Kind::MeshHTTPRoute, "split", &json!({"to": [route]})),
            timeout_for(Kind::MeshHTTPRoute, "split"),
        ];
        for name in ["web", "canary", "db", "cache"] {
            all.push(resource(Kind::MeshService, name, &json!({"ports": ports})));
            all.push(timeout_for(Kind::MeshService, name));
        }
        world(all)
    }

    #[test]
    fn a_scope_has_the_policies_of_members_routes_and_backends_and_no_others() {
        let world = mesh();
        let client = world.find(Kind::Dataplane, "m", "client").unwrap();
        let proxy = Proxy::new(&world, client).unwrap();
        let timeouts = |names: &[&str]| {
            let scope = PolicyScope::of_destinations(&world, &proxy, names.iter().copied());
            let policies = scope.candidates(Kind::MeshTimeout).into_iter();
            Vec::from_iter(policies.map(|it| it.name()))
        };

        assert_eq!(timeouts(&["anywhere"]), ["canary", "split", "web"]);
        assert_eq!(timeouts(&["db"]), ["db"]);
        assert!(timeouts(&[]).is_empty());
    }

    #[test]
    fn a_service_inherits_the_same_rule_in_its_scope_as_among_all_policies() {
        let world = mesh();
        let client = world.find(Kind::Dataplane, "m", "client").unwrap();
        let proxy = Proxy::new(&world, client).unwrap();
        let service = Kri::of(
            world
                .find(Kind::MeshMultiZoneService, "m", "anywhere")
                .unwrap(),
        );
        let scope = PolicyScope::of_destinations(&world, &proxy, ["anywhere"]);

        let [scoped, whole] = [
            match_proxy(&world, &proxy, &scope, &MatchOptions::default()),
            match_policies(&world, client, &MatchOptions::default()),
        ];

        for kind in [Kind::MeshTimeout, Kind::MeshHTTPRoute] {
            let [actual, expected] = [&scoped, &whole].map(|it| &it.of(kind).to.resource[&service]);
            assert_eq!(actual.conf, expected.conf, "{kind}");
        }
    }
}
