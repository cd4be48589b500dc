//! A model of what a zone on Universal lets through. It shares no code with the translations that
//! it judges, or with Ikada's generation.
//!
//! It models the fields that a release lacks. It leaves out the denials that Kuma 2 knows and still
//! ignores, which `ikada_zone_state::kuma::ignored_denials` lists.

use super::schema;
use ikada_model::{JsonExt, release::Release};
use serde_json::Value;
use std::collections::BTreeSet;

/// The proxy `cart-1` has the label `app: cart`, and the service tag `cart`.
const SERVERS: [&str; 2] = ["cart", "till"];
const GATEWAY: &str = "gate";
const CLIENTS: [&str; 3] = ["web", "crawler", "guest"];

struct Zone {
    /// It is `None` for the meaning that the writer had in mind.
    release: Option<Release>,
    resources: Vec<Value>,
}

impl Zone {
    fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.resources.iter().filter(move |it| it["type"] == kind)
    }

    fn mesh(&self) -> &Value {
        self.all("Mesh").next().unwrap()
    }

    fn has_labels(&self, wanted: &Value, app: &str) -> bool {
        let has_names =
            self.release.is_none() && self.mesh()["labels"]["ikada.io/semantics"] == "v3";
        wanted.entries().all(|(name, value)| match name.as_str() {
            "app" => value == app,
            "kuma.io/display-name" => has_names && *value == format!("{app}-1"),
            _ => false,
        })
    }

    fn selects(&self, target: &Value, app: &str) -> bool {
        match target["kind"].text() {
            "" | "Mesh" => true,
            "Dataplane" => self.has_labels(&target["labels"], app),
            "MeshSubset" => target["tags"]["kuma.io/service"] == app,
            other => panic!("the model has no targets of the kind {other}"),
        }
    }

    /// The specs that select a proxy, the weakest first.
    fn policies<'a>(&'a self, kind: &'a str, app: &str) -> Vec<&'a Value> {
        let mut all: Vec<&Value> = self.all(kind).collect();
        all.retain(|policy| self.selects(&policy["spec"]["targetRef"], app));
        all.sort_by_key(|policy| {
            let target = &policy["spec"]["targetRef"];
            let name = policy["labels"]
                .get("kuma.io/display-name")
                .unwrap_or(&policy["name"]);
            (
                target["kind"] == "Dataplane",
                std::cmp::Reverse(name.text().to_owned()),
            )
        });
        all.into_iter().map(|policy| &policy["spec"]).collect()
    }

    fn items<'a>(&'a self, kind: &'a str, app: &str, lists: &[&str]) -> Vec<&'a Value> {
        let specs = self.policies(kind, app).into_iter();
        specs
            .flat_map(|spec| lists.iter().flat_map(|list| spec[list].items()))
            .collect()
    }

    fn has_certificate(&self, app: &str) -> bool {
        let mesh = &self.mesh()["spec"];
        let is_exclusive = mesh["meshServices"]["mode"] == "Exclusive";
        let identities = self.all("MeshIdentity").map(|it| &it["spec"]);
        let narrowest = identities
            .filter(|it| self.has_labels(&it["selector"]["dataplane"]["matchLabels"], app))
            .max_by_key(|it| it["selector"]["dataplane"]["matchLabels"].entries().count());
        mesh["mtls"].is_object()
            || (is_exclusive && narrowest.is_some_and(|it| it["provider"].is_object()))
    }

    /// Every filter of the examples is an RBAC filter that allows nobody, and so is every module.
    fn is_closed(&self, app: &str, origin: &str) -> bool {
        let patches = self.policies("MeshProxyPatch", app).into_iter();
        let mut all = patches.flat_map(|it| it["default"]["appendModifications"].items());
        all.any(|it| it["networkFilter"]["match"]["origin"] == origin)
            || (origin == "inbound" && !self.policies("MeshOPA", app).is_empty())
    }

    fn allows(&self, app: &str, client: &str, sni: &str) -> bool {
        let rules = self.items("MeshTrafficPermission", app, &["rules"]);
        let lists = |list: &str| {
            let mut items = rules.iter().flat_map(|rule| rule["default"][list].items());
            items.any(|item| matches(item, client, sni))
        };
        !lists("deny") && (lists("allow") || lists("allowWithShadowDeny"))
    }

    fn rate(&self, app: &str, client: &str) -> u64 {
        let rules = self.items("MeshRateLimit", app, &["rules", "from"]);
        let own = rules.iter().rfind(|it| {
            it["matches"]
                .items()
                .iter()
                .any(|it| matches(it, client, ""))
        });
        let rule = own.or_else(|| rules.iter().rfind(|it| it["matches"].is_null()));
        rule.map_or(u64::MAX, |it| {
            it["default"]["local"]["http"]["requestRate"]["num"].number()
        })
    }

    fn inbound(&self, app: &str, all: &mut BTreeSet<String>) {
        let modes = self.items("MeshTLS", app, &["rules", "from"]);
        let is_permissive = modes
            .last()
            .is_some_and(|it| it["default"]["mode"] == "Permissive");
        if is_permissive || !self.has_certificate(app) {
            all.insert(format!("{app} accepts plain text"));
        }
        for client in CLIENTS {
            for sni in ["bank", "other"] {
                if !self.has_certificate(app) || self.allows(app, client, sni) {
                    all.insert(format!("{client} calls {app} as {sni}"));
                }
            }
            if self.rate(app, client) > 10 {
                all.insert(format!("{client} floods {app}"));
            }
        }
    }

    fn openings(&self) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for app in SERVERS
            .into_iter()
            .filter(|app| !self.is_closed(app, "inbound"))
        {
            self.inbound(app, &mut all);
        }
        for app in SERVERS.into_iter().chain([GATEWAY]) {
            let by_mesh = self.mesh()["spec"]["networking"]["outbound"]["passthrough"] != false;
            let strongest = self.policies("MeshPassthrough", app).pop();
            if strongest.map_or(by_mesh, |it| it["default"]["passthroughMode"] == "All") {
                all.insert(format!("{app} leaves the mesh"));
            }
            if !self.has_certificate(app) && !self.is_closed(app, "outbound") {
                all.insert(format!("{app} sends plain text"));
            }
        }
        for service in self.all("MeshExternalService") {
            let endpoints = service["spec"]["endpoints"].items().iter();
            let first = endpoints.filter(|it| it["priority"].number() == 0);
            all.extend(first.map(|it| format!("{} is called", it["address"])));
        }
        all
    }
}

/// Kuma ignores a match without conditions.
fn matches(item: &Value, client: &str, sni: &str) -> bool {
    let id = format!("spiffe://shop/{client}");
    item.entries().next().is_some()
        && id.starts_with(item["spiffeID"]["value"].text())
        && (item["sni"].is_null() || item["sni"]["value"] == sni)
}

/// What the writer of these resources lets through.
pub fn as_written(resources: &[Value]) -> BTreeSet<String> {
    Zone {
        release: None,
        resources: resources.to_vec(),
    }
    .openings()
}

/// What a zone lets through that is sent these resources.
pub fn as_read_by(release: Release, resources: &[Value]) -> BTreeSet<String> {
    let stored = resources
        .iter()
        .filter_map(|it| schema::stored(release, it));
    Zone {
        release: Some(release),
        resources: stored.collect(),
    }
    .openings()
}
