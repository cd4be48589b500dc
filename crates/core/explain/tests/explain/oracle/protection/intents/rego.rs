//! A MeshOPA or an OPAPolicy is written to stop the requests for `/private`.

use super::{Breadth, Intent, Plan};
use crate::oracle::protection::layout::{Caller, WEB, policy};
use serde_json::{Value, json};

/// No other resource answers with this status.
const STATUS: u16 = 402;
const PATH: &str = "/private/keys";
/// A busy machine must not turn a decision into a failure.
const TIMEOUT: &str = "30s";

fn guard(package: &str) -> String {
    let denial = json!({"allowed": false, "http_status": STATUS});
    let rule = r#"allow if input.parsed_path[0] != "private""#;
    format!("package {package}\ndefault allow := {denial}\n{rule}\n")
}

fn modules(text: &str) -> Value {
    json!([{"rego": {"inlineString": text}}])
}

impl Plan {
    pub(super) fn rego(&mut self) {
        let mut intent = if self.dice.percent(20) {
            self.opa_policy()
        } else {
            self.mesh_opa()
        };
        intent.set_path(PATH);
        self.intents.push(intent);
    }

    fn mesh_opa(&mut self) -> Intent {
        let mut intent = Intent::new("MeshOPA", "private", Some(STATUS));
        if self.layout.has_gateway && self.dice.percent(40) {
            intent.spec()["targetRef"] = json!({"kind": "MeshGateway", "name": "edge"});
            intent.probes = self.visits();
        } else {
            let servers = self.select(&mut intent, Breadth::Any);
            intent.probes = self.probes(Caller::Client, &servers);
            intent
                .probes
                .extend(self.probes(Caller::Stranger, &servers));
            intent.needs_http(&servers);
        }
        let on_failure = self.dice.one(&["Allow", "Deny"]);
        let mut conf = json!({
            "authConfig": {"timeout": TIMEOUT, "onAgentFailure": on_failure},
            "appendPolicies": modules(&guard("private")),
        });
        let mut beside = None;
        match self.dice.below(14) {
            0 => {
                intent.flaws.push("only a library");
                conf["appendPolicies"][0]["ignoreDecision"] = true.into();
            }
            1 => {
                intent.flaws.push("missing Secret");
                conf["appendPolicies"][0]["rego"] = json!({"secret": "module"});
            }
            2 => {
                intent.flaws.push("another module does not compile");
                beside = Some("package other\nallow if data.missing.accepts(input)");
            }
            3 => {
                intent.flaws.push("another module of the package allows");
                beside = Some("package private\nallow := true");
            }
            4 => beside = Some("package other\nallow := true"),
            _ => {}
        }
        if let Some(text) = beside {
            let mut rival = intent.rival();
            rival["spec"]["default"] = json!({"appendPolicies": modules(text)});
            self.others.push(rival);
        }
        intent.spec()["default"] = conf;
        intent
    }

    fn opa_policy(&mut self) -> Intent {
        let mut intent = Intent::new("OPAPolicy", "private", Some(STATUS));
        let mut servers = self.layout.servers.clone();
        servers.retain(|server| server.proxy == WEB);
        intent.probes = self.probes(Caller::Client, &servers[..1]);
        intent.needs_http(&servers);
        intent.set_legacy(json!({
            "selectors": [{"match": {"kuma.io/service": "web"}}],
            "conf": {
                "authConfig": {"timeout": TIMEOUT},
                "policies": [{"inlineString": guard("envoy.authz")}],
            },
        }));
        if self.dice.percent(30) {
            intent.flaws.push("replaced by a MeshOPA");
            let conf = json!({"appendPolicies": modules("package other\nallow := true")});
            self.others
                .push(policy("MeshOPA", "other", json!({"default": conf})));
        }
        intent
    }
}
