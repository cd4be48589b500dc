//! A MeshIdentity and a strict MeshTLS are written to stop plain text.

use super::{Breadth, Intent, MISSPELT_TARGET, Plan};
use crate::oracle::{
    meshes::{self, CLIENT},
    protection::layout::{Caller, Identified, Mtls, WEB, app_of},
};
use serde_json::json;

impl Plan {
    pub(super) fn identity(&mut self) {
        let only = self
            .dice
            .one(&[None, None, None, None, Some(WEB), Some(CLIENT)]);
        let labels = only.map_or_else(|| json!({}), |proxy| json!({"app": app_of(proxy)}));
        let mut servers = self.layout.servers.clone();
        servers.retain(|server| only.is_none_or(|proxy| server.proxy == proxy));
        let mut intent = Intent::new("MeshIdentity", "apps", None);
        intent.resource = meshes::identity(labels);
        intent.probes = self.probes(Caller::Stranger, &servers);
        intent.flaw_if(self.layout.services != "Exclusive", "not Exclusive");
        match self.dice.below(16) {
            0 => {
                intent.flaws.push("no selector");
                intent.spec().as_object_mut().unwrap().remove("selector");
            }
            1 => {
                intent.flaws.push("empty selector");
                intent.spec()["selector"] = json!({});
            }
            2 => {
                intent.flaws.push(MISSPELT_TARGET);
                intent.spec()["selector"]["dataplane"]["matchLabels"] = json!({"app": "wbe"});
            }
            3 => {
                intent.flaws.push("no provider");
                intent.spec().as_object_mut().unwrap().remove("provider");
            }
            // Without the mesh's CA to fall back on, a new proxy would get no configuration.
            4 | 5 if self.layout.mtls != Mtls::Off => {
                intent.flaws.push("missing label");
                intent.spec()["spiffeID"]["path"] = "/{{ label \"team\" }}".into();
            }
            _ => {}
        }
        if intent.flaws.is_empty() {
            self.layout.identified = only.map_or(Identified::Everybody, Identified::Only);
        }
        self.intents.push(intent);
    }

    pub(super) fn strict_tls(&mut self) {
        let mut intent = Intent::new("MeshTLS", "strict", None);
        let servers = self.select(&mut intent, Breadth::Any);
        intent.probes = self.probes(Caller::Stranger, &servers);
        let list = self.dice.one(&["rules", "rules", "from"]);
        intent.spec()[list] = json!([{"default": {"mode": "Strict"}}]);
        if list == "from" {
            intent.spec()[list][0]["targetRef"] = json!({"kind": "Mesh"});
        }
        intent.flaw_if(!self.layout.is_certified(), "no certificate");
        if self.dice.percent(12) {
            intent.flaws.push("overridden");
            let mut rival = intent.rival();
            rival["spec"][list][0]["default"]["mode"] = "Permissive".into();
            self.others.push(rival);
            self.has_permissive_policy = true;
            // This is how an operator exempts inbounds from an identity's strict mTLS.
            let is_exempt = |service: &str| servers.iter().any(|server| server.service == service);
            for identity in &mut self.intents {
                identity.probes.retain(|probe| !is_exempt(probe.service));
            }
        }
        self.intents.push(intent);
    }

    /// Notes the flaws of a resource that relies on the certificates of clients.
    pub(super) fn needs_mtls(&self, intent: &mut Intent) {
        let is_permissive =
            self.layout.mtls == Mtls::Permissive && self.layout.identified != Identified::Everybody;
        intent.flaw_if(!self.layout.is_certified(), "no certificate");
        intent.flaw_if(is_permissive || self.has_permissive_policy, "permissive");
    }
}
