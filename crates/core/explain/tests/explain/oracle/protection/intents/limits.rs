//! A local or global rate limit is written to stop the fifth request of a day.

use super::{Breadth, Intent, MISSPELT_TARGET, Plan};
use crate::oracle::{
    meshes::CLIENT,
    protection::layout::{Caller, Identified, SITES},
};
use serde_json::{Value, json};

const LOCAL: &str = "MeshRateLimit";
const GLOBAL: &str = "MeshGlobalRateLimit";
const SHARED_PORT: &str = "another host has a limit";
const ALLOWANCE: usize = 4;
/// No mesh gets this many requests.
const PLENTY: usize = 1000;

fn per_day(requests: usize) -> Value {
    json!({"requestRate": {"num": requests, "interval": "24h"}})
}

/// The `default` of a policy with these settings for HTTP.
fn conf(kind: &str, http: Value) -> Value {
    if kind == LOCAL {
        json!({"local": {"http": http}})
    } else {
        // A busy machine must not turn a decision into a failure.
        json!({"http": http, "backend": {"rateLimitService": {"timeout": "30s"}}})
    }
}

fn limiting(kind: &'static str, name: &'static str) -> Intent {
    Intent {
        allowance: ALLOWANCE,
        ..Intent::new(kind, name, Some(429))
    }
}

impl Plan {
    /// A mesh has one limit, because a second would hide that the first stops nothing.
    pub(super) fn limit(&mut self) {
        let kind = self.dice.one(&[LOCAL, LOCAL, GLOBAL, GLOBAL, GLOBAL]);
        let mut intent = if self.dice.percent(12) {
            self.legacy_limit()
        } else if self.layout.has_gateway && self.dice.percent(60) {
            self.gateway_limit(kind)
        } else {
            self.inbound_limit(kind)
        };
        if intent.kind == GLOBAL {
            self.layout.has_limiter = self.dice.percent(92);
            self.needs_mtls(&mut intent);
            intent.flaw_if(!self.layout.has_limiter, "no service");
            intent.flaw_if(self.may_deny_limiter, "denied by the service");
            let is_mixed = matches!(self.layout.identified, Identified::Only(_));
            intent.flaw_if(is_mixed, "two trust domains");
        }
        self.intents.push(intent);
    }

    fn inbound_limit(&mut self, kind: &'static str) -> Intent {
        let mut intent = limiting(kind, "inbound");
        let breadth = if kind == GLOBAL {
            Breadth::Any
        } else {
            Breadth::Servers
        };
        let servers = self.select(&mut intent, breadth);
        intent.probes = self.probes(Caller::Client, &servers);
        intent.needs_http(&servers);
        let (list, item) = match self.dice.below(4) {
            0 => ("from", json!({"targetRef": {"kind": "Mesh"}})),
            1 if kind == LOCAL => {
                self.needs_mtls(&mut intent);
                let client = self.client_id(&mut intent, CLIENT);
                ("rules", json!({"matches": [client]}))
            }
            _ => ("rules", json!({})),
        };
        intent.spec()[list] = json!([item]);
        self.set_rate(&mut intent, list);
        intent
    }

    fn gateway_limit(&mut self, kind: &'static str) -> Intent {
        let mut intent = limiting(kind, "gateway");
        intent.spec()["targetRef"] = json!({"kind": "MeshGateway", "name": "edge"});
        intent.spec()["to"] = json!([{"targetRef": {"kind": "Mesh"}}]);
        intent.probes = self.visits();
        if self.dice.percent(65) {
            let at = self.dice.below(SITES.len());
            let is_misspelt = self.dice.percent(12);
            let site = if is_misspelt { "lgoin" } else { SITES[at] };
            intent.flaw_if(is_misspelt, MISSPELT_TARGET);
            intent.spec()["targetRef"]["tags"] = json!({"site": site});
            intent.probes = vec![self.visit(SITES[at])];
            // Each host of a port has its own global limit, but all have the same local one.
            if self.dice.percent(60) {
                intent.flaw_if(kind == LOCAL, SHARED_PORT);
                let mut other = intent.resource.clone();
                other["name"] = self.dice.one(&["a-host", "z-host"]).into();
                other["spec"]["targetRef"]["tags"]["site"] = SITES[1 - at].into();
                other["spec"]["to"][0]["default"] = conf(kind, per_day(PLENTY));
                self.others.push(other);
            }
        }
        self.set_rate(&mut intent, "to");
        intent
    }

    /// Completes the only item of this list.
    fn set_rate(&mut self, intent: &mut Intent, list: &str) {
        let kind = intent.kind;
        let mut http = per_day(ALLOWANCE);
        let mut replacement = None;
        match self.dice.below(14) {
            // A policy may leave its rate to another one of the same port.
            0 if !intent.flaws.contains(&SHARED_PORT) => {
                intent.flaws.push("no rate");
                http = json!({"onRateLimit": {"status": 429}});
            }
            1 => {
                intent.flaws.push("replaced by a looser limit");
                replacement = Some(per_day(PLENTY));
            }
            2 => {
                intent.flaws.push("disabled by another policy");
                replacement = Some(json!({"disabled": true}));
            }
            3..=5 if kind == GLOBAL => {
                let value = self.dice.one(&["free", "free plan", "50%", "café"]);
                intent.flaw_if(!value.is_ascii(), "accent");
                for probe in &mut intent.probes {
                    probe.headers.push(("x-plan".to_owned(), value.to_owned()));
                }
                http["value"] = value.into();
                let header = json!({"kind": "OnHeader", "name": "x-plan", "limits": [http]});
                http = json!({"ratelimitOnRequest": [header]});
            }
            6 | 7 if kind == GLOBAL => {
                http["key"] = self.dice.one(&[
                    json!({"kind": "Identity"}),
                    json!({"kind": "Address"}),
                    json!({"kind": "Header", "name": "x-user"}),
                ]);
            }
            _ => {}
        }
        intent.spec()[list][0]["default"] = conf(kind, http);
        if let Some(http) = replacement {
            let mut rival = intent.rival();
            rival["spec"][list][0]["default"] = conf(kind, http);
            self.others.push(rival);
        }
    }

    fn legacy_limit(&mut self) -> Intent {
        let mut intent = limiting("RateLimit", "inbound");
        let web = [self.layout.servers[0]];
        let destination = self.dice.one(&["web", "web", "web", "wbe"]);
        intent.probes = self.probes(Caller::Client, &web);
        intent.needs_http(&web);
        intent.flaw_if(destination != "web", MISSPELT_TARGET);
        intent.set_legacy(json!({
            "sources": [{"match": {"kuma.io/service": "*"}}],
            "destinations": [{"match": {"kuma.io/service": destination}}],
            "conf": {"http": {"requests": ALLOWANCE, "interval": "86400s"}},
        }));
        intent
    }
}
