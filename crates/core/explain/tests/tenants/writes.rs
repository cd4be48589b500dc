//! Makes the random writes of three tenants. Most meet their writer's conditions, and many name
//! what the bystanders have.

use crate::{
    setup::{self, TENANTS_HOST, custom_resource, documents},
    zone::{Write, kind_of},
};
use ikada_model::JsonExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::LazyLock;

/// These use every list and map of every policy.
static EXAMPLES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let text = include_str!("../../../admission/tests/generated/examples.yaml");
    documents(&text.replace("{n}", "1").replace("\"#n\"", "81"))
});

const NAMES: [&str; 8] = [
    "a-first",
    "z-last",
    "own",
    "payments",
    "till",
    "store",
    "cart",
    "ratelimit",
];
const LABELS: [(&str, &str); 14] = [
    ("app", "till"),
    ("app", "store"),
    ("kuma.io/service", "payments"),
    ("kuma.io/workload", "till"),
    ("kuma.io/display-name", "payments"),
    ("kuma.io/env", "universal"),
    ("kuma.io/mesh", "default"),
    ("kuma.io/origin", "global"),
    ("kuma.io/policy-role", "system"),
    ("kuma.io/managed-by", "meshservice-generator"),
    ("kuma.io/kds-sync", "disabled"),
    ("k8s.kuma.io/namespace", "shop"),
    ("k8s.kuma.io/service-account", "cart"),
    ("k8s.kuma.io/service-name", "store"),
];

/// What a tenant is confined to.
#[derive(Clone, Copy, Deserialize)]
enum Tenant {
    /// A role allows the service `web`.
    Service,
    /// A role allows the mesh `lab`.
    Mesh,
    /// Kubernetes allows the namespace `team`.
    Namespace,
}

impl Tenant {
    fn service(self) -> &'static str {
        match self {
            Tenant::Service | Tenant::Mesh => "web",
            Tenant::Namespace => "api",
        }
    }

    fn write(self, resource: Value) -> Write {
        match self {
            Tenant::Service => Write::rest("web", "default", resource),
            Tenant::Mesh => Write::rest("lab", "lab", resource),
            Tenant::Namespace => {
                let kind = resource["type"].text();
                let spec = resource["spec"].clone();
                let mut object = custom_resource(kind, "team", resource["name"].text(), spec);
                object["metadata"]["labels"] = resource["labels"].clone();
                Write::kubernetes(object)
            }
        }
    }
}

fn templates() -> Vec<&'static str> {
    include_str!("attempts.yaml").split("---\n").collect()
}

/// A renewal of the tenant's certificate on the gateway, one that Envoy rejects, and no PEM at all.
pub fn certificates() -> [Write; 3] {
    let renewed = setup::certificate(TENANTS_HOST, Vec::new());
    [renewed.as_str(), setup::MUST_STAPLE.as_str(), "none"]
        .map(|text| Tenant::Service.write(setup::secret(TENANTS_HOST, text)))
}

/// The namespace's policies that decide how a Service with Pods of both kinds is called.
pub fn tls_policies() -> Vec<Write> {
    let tls = |mode: &str| ("MeshTLS", json!({"rules": [{"default": {"mode": mode}}]}));
    let blocking = json!({"default": {"passthroughMode": "None"}});
    [
        ("default", tls("Permissive")),
        ("open", tls("Strict")),
        ("open", ("MeshPassthrough", blocking)),
    ]
    .map(|(mesh, (kind, spec))| {
        let labels = json!({"kuma.io/mesh": mesh});
        Tenant::Namespace.write(json!({"type": kind, "name": mesh, "labels": labels, "spec": spec}))
    })
    .into()
}

pub struct Writes(StdRng);

impl Writes {
    pub fn new(seed: u64) -> Writes {
        Writes(StdRng::seed_from_u64(seed))
    }

    fn one<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.0.random_range(0..all.len())].clone()
    }

    /// A write, or the deletion of what an earlier one has stored.
    pub fn random(&mut self, earlier: &[Write]) -> Write {
        match self.0.random_range(0..20_u8) {
            0 if !earlier.is_empty() => Write {
                deletes: true,
                ..self.one(earlier)
            },
            0..=2 => self.pod(),
            3 => self.service(),
            4..=8 => self.example(),
            9 => self.one(&certificates()),
            _ => self.attempt(),
        }
    }

    fn add_labels(&mut self, parent: &mut Value, chance: f64) {
        while self.0.random_bool(chance) {
            let (name, value) = self.one(&LABELS);
            parent["labels"][name] = value.into();
        }
    }

    fn named(&mut self, tenant: Tenant, mut resource: Value) -> Write {
        if resource["type"] != "Mesh" {
            resource["name"] = self.one(&NAMES).into();
        }
        self.add_labels(&mut resource, 0.2);
        tenant.write(resource)
    }

    /// Replaces each `<a|b>` with one of its parts.
    fn choose_parts(&mut self, template: &str) -> String {
        let mut pieces = template.split('<');
        let mut text = pieces.next().unwrap().to_owned();
        for piece in pieces {
            let (parts, rest) = piece.split_once('>').unwrap();
            let parts: Vec<&str> = parts.split('|').collect();
            text.extend([self.one(&parts), rest]);
        }
        text
    }

    /// A resource from a template of `attempts.yaml`, and one of the tenants that try it.
    fn fill(&mut self, template: &str) -> (Tenant, Value) {
        let mut resource = documents(&self.choose_parts(template)).remove(0);
        let by = resource.as_object_mut().unwrap().remove("by").unwrap();
        let tenants: Vec<Tenant> = serde_json::from_value(by).unwrap();
        let tenant = self.one(&tenants);
        let text = resource.to_string().replace("OWN", tenant.service());
        (tenant, serde_json::from_str(&text).unwrap())
    }

    fn attempt(&mut self) -> Write {
        let template = self.one(&templates());
        let (tenant, resource) = self.fill(template);
        self.named(tenant, resource)
    }

    /// An example as a policy for the tenant's own proxies, or for the clients of its service.
    fn example(&mut self) -> Write {
        let mut resource = self.one(EXAMPLES.as_slice());
        let is_modern = kind_of(&resource).is_target_ref_policy();
        let tenant = match self.0.random_range(0..8_u8) {
            0 => Tenant::Mesh,
            1..=4 if is_modern => Tenant::Namespace,
            _ => Tenant::Service,
        };
        let own = tenant.service();
        if let Some(Value::Array(items)) = resource.pointer_mut("/spec/to") {
            for item in items {
                item["targetRef"] = json!({"kind": "MeshService", "name": own});
            }
        }
        if is_modern && self.0.random_bool(0.5) {
            resource["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": own}});
        }
        for (field, service) in [("sources", "*"), ("destinations", own), ("selectors", own)] {
            if let Some(selectors) = resource.get_mut(field) {
                *selectors = json!([{"match": {"kuma.io/service": service}}]);
            }
        }
        self.named(tenant, resource)
    }

    fn pod(&mut self) -> Write {
        let at = self.0.random_range(0..NAMES.len());
        let mut pod = if self.0.random_bool(0.2) {
            setup::bare_pod("team", self.one(&["api", "store"]), 20 + at)
        } else {
            setup::pod("team", NAMES[at], 20 + at)
        };
        let metadata = &mut pod["metadata"];
        self.add_labels(metadata, 0.7);
        if self.0.random_bool(0.25) {
            let service = self.one(&["edge_team_svc", "edge_team_svc", "cart_shop_svc", "till"]);
            let (name, value) = self.one(&LABELS);
            let mut tags = json!({"kuma.io/service": service});
            tags[name] = value.into();
            metadata["annotations"]["kuma.io/gateway"] = self.one(&["builtin", "enabled"]).into();
            metadata["annotations"]["kuma.io/tags"] = tags.to_string().into();
        }
        Write::kubernetes(pod)
    }

    fn service(&mut self) -> Write {
        let at = self.0.random_range(0..NAMES.len());
        let mut service = setup::service("team", NAMES[at], 20 + at);
        self.add_labels(&mut service["metadata"], 0.5);
        if self.0.random_bool(0.3) {
            service["spec"]["selector"]["k8s.kuma.io/namespace"] = "shop".into();
        }
        Write::kubernetes(service)
    }

    /// Routes for the clients of one service, which together exceed a share of the catalogue.
    pub fn huge_routes(&mut self) -> [Write; 3] {
        let tenant = self.one(&[Tenant::Service, Tenant::Namespace]);
        let header = |number: u32| json!({"name": format!("h{number}"), "value": "v".repeat(4000)});
        let headers = json!({"set": Vec::from_iter((0..4).map(header))});
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": headers});
        ["first", "second", "third"].map(|name| {
            let rule = |number: u32| {
                let path = json!({"type": "Exact", "value": format!("/{name}/{number}")});
                json!({"matches": [{"path": path}], "default": {"filters": [filter]}})
            };
            let target = json!({"kind": "MeshService", "name": tenant.service()});
            let item = json!({"targetRef": target, "rules": Vec::from_iter((0..50).map(rule))});
            tenant.write(json!({"type": "MeshHTTPRoute", "name": name, "spec": {"to": [item]}}))
        })
    }

    /// Many ports and a long route for them, in either order. Each alone is small, and together
    /// they exceed a proxy's budget.
    pub fn oversized(&mut self) -> [Write; 2] {
        let tenant = self.one(&[Tenant::Service, Tenant::Namespace]);
        let ports = 10_000..10_040_u32;
        let wide = if matches!(tenant, Tenant::Namespace) {
            let mut service = setup::service("team", "api", 10);
            let port = |port: u32| json!({"port": port, "targetPort": 80, "appProtocol": "http"});
            service["spec"]["ports"] = ports.map(port).collect();
            Write::kubernetes(service)
        } else {
            let mut machine = setup::machine("web", 10);
            let inbounds = &mut machine["networking"]["inbound"];
            let tags = inbounds[0]["tags"].take();
            *inbounds = ports
                .map(|port| json!({"port": port, "tags": tags}))
                .collect();
            tenant.write(machine)
        };
        let rule = |number: u32| {
            let path = json!({"type": "PathPrefix", "value": format!("/{number}")});
            json!({"matches": [{"path": path}], "default": {}})
        };
        let rules: Vec<Value> = (0..100).map(rule).collect();
        let target = json!({"kind": "MeshService", "name": tenant.service()});
        let spec = json!({"to": [{"targetRef": target, "rules": rules}]});
        let route = tenant.write(json!({"type": "MeshHTTPRoute", "name": "long", "spec": spec}));
        if self.0.random_bool(0.5) {
            [wide, route]
        } else {
            [route, wide]
        }
    }
}

/// A template that is rejected for a typing error would test nothing.
#[test]
fn each_attempt_has_a_valid_form() {
    let mut writes = Writes::new(0);
    for template in templates() {
        let error = |_| {
            let (_, mut resource) = writes.fill(template);
            resource["name"] = "own".into();
            ikada_model::decode::decode(kind_of(&resource), &resource).err()
        };
        let errors: Option<Vec<_>> = (0..8).map(error).collect();
        assert_eq!(errors, None, "{template}");
    }
}
