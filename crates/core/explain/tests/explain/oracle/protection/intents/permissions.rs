//! A MeshTrafficPermission is written to stop one client, one path, or everybody.

use super::{Breadth, Intent, MISSPELT_TARGET, Plan};
use crate::oracle::{
    meshes::{CLIENT, GATEWAY, TRUST_DOMAIN},
    protection::layout::{Caller, Identified, SITES, WEB, app_of, policy},
};
use serde_json::{Value, json};

const KIND: &str = "MeshTrafficPermission";

fn from(clients: Value, action: &str) -> Value {
    json!([{"targetRef": clients, "default": {"action": action}}])
}

fn exact(domain: &str, name: &str) -> Value {
    json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://{domain}/{name}")}})
}

fn whole_domain(domain: &str) -> Value {
    json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{domain}")}})
}

impl Plan {
    /// Most meshes allow every client, and half of those then deny something.
    pub(super) fn permissions(&mut self) {
        if self.dice.percent(7) {
            self.allow_list();
            return;
        }
        let allows_by_tags = self.layout.identified == Identified::Nobody && self.dice.percent(25);
        let spec = if allows_by_tags {
            json!({"from": from(json!({"kind": "Mesh"}), "Allow")})
        } else {
            let allow = ["default", TRUST_DOMAIN].map(whole_domain);
            json!({"rules": [{"default": {"allow": allow}}]})
        };
        self.others.push(policy(KIND, "all", spec));
        let mut intent = match self.dice.below(20) {
            0..=7 => self.deny_client(),
            8 | 9 => self.deny_everybody(),
            10 if self.layout.has_gateway => self.close_gateway(),
            _ => return,
        };
        let is_mesh_wide = intent.spec()["targetRef"]["kind"] == "Mesh";
        let denies_by_tags = intent.spec().get("from").is_some();
        let has_identities = self.layout.identified != Identified::Nobody;
        self.needs_mtls(&mut intent);
        intent.flaw_if(denies_by_tags && has_identities, "tags under an identity");
        intent.flaw_if(
            denies_by_tags && allows_by_tags && is_mesh_wide,
            "overridden",
        );
        self.may_deny_limiter = is_mesh_wide;
        self.intents.push(intent);
    }

    /// The condition for a proxy's SPIFFE ID, as its writer believes it to be.
    pub(super) fn client_id(&mut self, intent: &mut Intent, proxy: &'static str) -> Value {
        let domain = self.layout.domain_of(proxy);
        let name = app_of(proxy);
        let (flaw, condition) = match self.dice.below(12) {
            0 => ("misspelt ID", exact(domain, &format!("{name}s"))),
            1 => ("unknown trust domain", exact("apps.example", name)),
            2 | 3 if domain == TRUST_DOMAIN => ("old ID", exact("default", name)),
            2 => ("new ID", exact(TRUST_DOMAIN, name)),
            _ => return exact(domain, name),
        };
        intent.flaws.push(flaw);
        condition
    }

    fn deny_client(&mut self) -> Intent {
        let mut intent = Intent::new(KIND, "deny-client", Some(403));
        let servers = self.select(&mut intent, Breadth::Any);
        let (proxy, caller) = if self.layout.has_gateway && self.dice.percent(40) {
            (GATEWAY, Caller::Visitor(SITES[0]))
        } else {
            (CLIENT, Caller::Client)
        };
        intent.probes = self.probes(caller, &servers);
        if self.dice.percent(35) {
            let is_misspelt = self.dice.percent(15);
            intent.flaw_if(is_misspelt, "misspelt tag");
            let service = if is_misspelt { "clinet" } else { app_of(proxy) };
            let clients = self.dice.one(&[
                json!({"kind": "MeshSubset", "tags": {"kuma.io/service": service}}),
                json!({"kind": "MeshService", "name": service}),
            ]);
            intent.spec()["from"] = from(clients, "Deny");
            return intent;
        }
        let mut item = self.client_id(&mut intent, proxy);
        if self.dice.percent(50) {
            item["path"] = json!({"type": "PathPrefix", "value": "/admin"});
            intent.set_path("/admin/keys");
            intent.needs_http(&servers);
        }
        let mut deny = vec![item];
        // An item that matches must not hide one that does not.
        if self.dice.percent(30) {
            deny.push(exact(self.layout.domain_of(WEB), "web"));
        }
        intent.spec()["rules"] = json!([{"default": {"deny": deny}}]);
        intent
    }

    fn deny_everybody(&mut self) -> Intent {
        let mut intent = Intent::new(KIND, "deny-everybody", Some(403));
        let servers = self.select(&mut intent, Breadth::Any);
        intent.probes = self.probes(Caller::Client, &servers);
        intent
            .probes
            .extend(self.probes(Caller::Stranger, &servers));
        if self.dice.percent(50) {
            intent.spec()["from"] = from(json!({"kind": "Mesh"}), "Deny");
        } else {
            let mut deny =
                Vec::from([CLIENT, WEB].map(|proxy| whole_domain(self.layout.domain_of(proxy))));
            deny.dedup();
            intent.spec()["rules"] = json!([{"default": {"deny": deny}}]);
        }
        intent
    }

    fn close_gateway(&mut self) -> Intent {
        let mut intent = Intent::new(KIND, "deny-visitors", Some(403));
        intent.probes = self.visits();
        intent.flaws.push("only a gateway");
        intent.spec()["targetRef"] = if self.dice.percent(30) {
            // The kind Dataplane never selects a builtin gateway.
            intent.flaws.push(MISSPELT_TARGET);
            json!({"kind": "Dataplane", "labels": {"app": "edge"}})
        } else {
            json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "edge"}})
        };
        intent.spec()["from"] = from(json!({"kind": "Mesh"}), "Deny");
        intent
    }

    /// The mesh's only permission allows one client, and so is meant to stop the others.
    fn allow_list(&mut self) {
        let mut intent = Intent::new(KIND, "only-one", Some(403));
        let servers = self.select(&mut intent, Breadth::Any);
        let proxy = if self.layout.has_gateway {
            GATEWAY
        } else {
            WEB
        };
        let allow = [exact(self.layout.domain_of(proxy), app_of(proxy))];
        intent.spec()["rules"] = json!([{"default": {"allow": allow}}]);
        intent.probes = self.probes(Caller::Client, &servers);
        intent
            .probes
            .extend(self.probes(Caller::Stranger, &servers));
        self.needs_mtls(&mut intent);
        self.may_deny_limiter = true;
        self.intents.push(intent);
    }
}
