//! Makes protective resources as operators write them, with their mistakes.
//!
//! Each begins with the requests that it is to stop. A mistake then changes the resource or its
//! surroundings, but never these requests.

mod certificates;
mod limits;
mod permissions;
mod rego;

use super::layout::{Caller, Layout, SITES, Server, WEB, policy};
use crate::oracle::meshes::{Dice, Probe};
use serde_json::{Value, json};
use std::fmt;

/// The flaw of a resource that selects no proxy.
pub const MISSPELT_TARGET: &str = "misspelt target";

/// A protective resource, and what it was written to stop.
pub struct Intent {
    pub kind: &'static str,
    pub name: &'static str,
    pub resource: Value,
    pub probes: Vec<Probe>,
    /// How often each probe may pass.
    pub allowance: usize,
    /// The status with which it stops a request. Without one, it closes the connection.
    pub status: Option<u16>,
    /// The reasons why it may not hold everywhere. They never excuse a missing finding.
    pub flaws: Vec<&'static str>,
}

impl Intent {
    fn new(kind: &'static str, name: &'static str, status: Option<u16>) -> Intent {
        Intent {
            kind,
            name,
            resource: policy(kind, name, json!({})),
            probes: Vec::new(),
            allowance: 0,
            status,
            flaws: Vec::new(),
        }
    }

    fn spec(&mut self) -> &mut Value {
        &mut self.resource["spec"]
    }

    /// Gives the resource the form of a legacy policy, which has no `spec`.
    fn set_legacy(&mut self, fields: Value) {
        self.resource = fields;
        self.resource["type"] = self.kind.into();
        self.resource["mesh"] = "default".into();
        self.resource["name"] = self.name.into();
    }

    fn flaw_if(&mut self, applies: bool, flaw: &'static str) {
        self.flaws.extend(applies.then_some(flaw));
    }

    fn needs_http(&mut self, servers: &[Server]) {
        let lacks_protocol = servers.iter().any(|server| !server.has_protocol);
        self.flaw_if(lacks_protocol, "no protocol");
    }

    fn set_path(&mut self, path: &str) {
        for probe in &mut self.probes {
            probe.path = path.to_owned();
        }
    }

    /// A policy that selects the same proxies, and wins because its name sorts first.
    fn rival(&self) -> Value {
        let mut rival = self.resource.clone();
        rival["name"] = format!("a-{}", self.name).into();
        rival
    }
}

impl fmt::Display for Intent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {:?}", self.kind, self.name, self.flaws)
    }
}

/// Whether a policy may select the whole mesh.
#[derive(Clone, Copy, PartialEq)]
enum Breadth {
    Servers,
    Any,
}

/// Everything that a seed writes.
pub struct Plan {
    pub layout: Layout,
    /// The limits come last, because their probes use up what may pass.
    pub intents: Vec<Intent>,
    /// The policies that are written afterwards, and are not meant to stop anything.
    pub others: Vec<Value>,
    /// The resource whose write is examined as if it had come last.
    pub last: Value,
    dice: Dice,
    /// A MeshTLS makes some inbounds permissive.
    has_permissive_policy: bool,
    /// A permission may deny the calls to the rate limit service.
    may_deny_limiter: bool,
}

impl Plan {
    pub fn random(dice: Dice, layout: Layout) -> Plan {
        let mut plan = Plan {
            layout,
            intents: Vec::new(),
            others: Vec::new(),
            last: Value::Null,
            dice,
            has_permissive_policy: false,
            may_deny_limiter: false,
        };
        let is_exclusive = plan.layout.services == "Exclusive";
        plan.maybe(if is_exclusive { 55 } else { 15 }, Plan::identity);
        plan.maybe(30, Plan::strict_tls);
        plan.permissions();
        plan.maybe(35, Plan::rego);
        plan.maybe(50, Plan::limit);
        plan.maybe(8, Plan::remove_filter);
        let mut candidates = plan.others.clone();
        candidates.extend(plan.intents.iter().map(|intent| intent.resource.clone()));
        candidates.push(json!({"type": "Dataplane", "name": WEB}));
        plan.last = plan.dice.one(&candidates);
        plan
    }

    fn maybe(&mut self, chance: usize, add: fn(&mut Plan)) {
        if self.dice.percent(chance) {
            add(self);
        }
    }

    /// Sets the `targetRef`, and returns the servers that it is meant for. They include `web`.
    fn select(&mut self, intent: &mut Intent, breadth: Breadth) -> Vec<Server> {
        let labelled = |labels: Value| json!({"kind": "Dataplane", "labels": labels});
        let (target, is_for_all) = match self.dice.below(16) {
            0..=4 if breadth == Breadth::Any => (json!({"kind": "Mesh"}), true),
            0..=7 => (labelled(json!({"tier": "back"})), true),
            8..=11 => (labelled(json!({"app": "web"})), false),
            12..=14 => (json!({"kind": "Dataplane", "name": WEB}), false),
            _ => {
                intent.flaws.push(MISSPELT_TARGET);
                (labelled(json!({"app": "wbe"})), false)
            }
        };
        intent.spec()["targetRef"] = target;
        let mut servers = self.layout.servers.clone();
        servers.retain(|server| is_for_all || server.proxy == WEB);
        servers
    }

    /// A caller's request to each of these servers that it can reach.
    fn probes(&self, caller: Caller, servers: &[Server]) -> Vec<Probe> {
        let is_reached =
            |server: &&Server| server.service == "web" || !matches!(caller, Caller::Visitor(_));
        servers
            .iter()
            .filter(is_reached)
            .map(|server| self.layout.probe(caller, server))
            .collect()
    }

    fn visit(&self, site: &'static str) -> Probe {
        self.layout
            .probe(Caller::Visitor(site), &self.layout.servers[0])
    }

    fn visits(&self) -> Vec<Probe> {
        SITES.iter().map(|site| self.visit(site)).collect()
    }

    /// Adds a patch that takes away the filters of one protective kind.
    fn remove_filter(&mut self) {
        let filter_of = |intent: &Intent| match intent.kind {
            "MeshTrafficPermission" => Some("rbac"),
            "MeshOPA" | "OPAPolicy" => Some("ext_authz"),
            "MeshRateLimit" | "RateLimit" => Some("local_ratelimit"),
            "MeshGlobalRateLimit" => Some("ratelimit"),
            _ => None,
        };
        let filters: Vec<&str> = self.intents.iter().filter_map(filter_of).collect();
        if filters.is_empty() {
            return;
        }
        let filter = self.dice.one(&filters);
        for intent in &mut self.intents {
            let is_removed = filter_of(intent) == Some(filter);
            intent.flaw_if(is_removed, "patched away");
        }
        let removal = |layer: &str| {
            let name = format!("envoy.filters.{layer}.{filter}");
            json!({"operation": "Remove", "match": {"name": name}})
        };
        let all = json!([{"httpFilter": removal("http")}, {"networkFilter": removal("network")}]);
        let mut spec = json!({"default": {"appendModifications": all}});
        if self.dice.percent(50) {
            spec["targetRef"] = json!({"kind": "Dataplane", "name": WEB});
        }
        self.others
            .push(policy("MeshProxyPatch", "debugging", spec));
    }
}
