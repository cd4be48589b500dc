//! Makes the case of a seed: a layout, policies on all three control planes, and a change.
//!
//! Most policies are those of the oracle for one zone, with their targets spread over the zones.

use super::{
    super::{
        meshes::{Dice, Shape, TRUST_DOMAIN},
        policies::Policies,
    },
    layout::{Call, Layout, Write, ZonePorts, in_mesh, in_namespace},
    planes::{EAST, GLOBAL, WEST},
};
use ikada_model::labels::{DISPLAY_NAME, KDS_SYNC, POLICY_ROLE, ZONE};
use serde_json::{Value, json};
use std::fmt;

/// A change on the global.
#[derive(Clone, Debug)]
pub enum Change {
    Write(Value),
    Delete(Value),
}

#[derive(Clone, Debug)]
pub struct Case {
    /// The Mesh, its services and its proxies.
    pub base: Vec<Write>,
    pub policies: Vec<Write>,
    /// The zone whose proxies use unified names, if any.
    pub unified: Option<&'static str>,
    pub calls: Vec<Call>,
    pub change: Change,
    /// If it is set, west goes offline before the change, and then gets this policy of its own.
    pub outage: Option<Write>,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Write { place, body } in self.base.iter().chain(&self.policies) {
            writeln!(f, "{place}: {body}")?;
        }
        if let Some(Write { body, .. }) = &self.outage {
            writeln!(f, "# west goes offline, and writes {body}")?;
        }
        match &self.change {
            Change::Write(body) => writeln!(f, "# the global writes {body}"),
            Change::Delete(body) => writeln!(f, "# the global deletes {body}"),
        }
    }
}

fn zone_domain(zone: &str) -> String {
    format!("default.{zone}.mesh.local")
}

fn zone_record(zone: &str, is_enabled: bool) -> Value {
    json!({"type": "Zone", "name": zone, "enabled": is_enabled})
}

/// Makes the references in a policy name zones, multi-zone services, and the zones' trust domains.
fn spread(value: &mut Value, dice: &mut Dice, shape: Shape) {
    let zone = dice.one(&[EAST, WEST]);
    let name = value["name"].as_str().unwrap_or_default().to_owned();
    // A backend without a port is a `kuma.io/service`.
    let is_resource = value["kind"] == "MeshService"
        && shape.services != "Disabled"
        && value["weight"].is_null() == value["port"].is_null();
    if is_resource && dice.percent(80) {
        value.as_object_mut().unwrap().remove("name");
        value["labels"] = json!({DISPLAY_NAME: name.replace("api", "cart")});
        match dice.below(3) {
            0 if name != "api" => {
                value["kind"] = "MeshMultiZoneService".into();
                value["labels"][DISPLAY_NAME] = format!("{name}-all").into();
            }
            1 => value["labels"][ZONE] = zone.into(),
            _ => {}
        }
    } else if value["version"].is_string() && dice.percent(40) {
        value.as_object_mut().unwrap().remove("version");
        value[ZONE] = zone.into();
    } else if value["kind"] == "Dataplane" && value["labels"].is_object() && dice.percent(35) {
        value["labels"][ZONE] = zone.into();
    }
    match value {
        Value::String(text) if text.contains(TRUST_DOMAIN) && dice.percent(50) => {
            *text = text.replace(TRUST_DOMAIN, &zone_domain(zone));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| spread(item, dice, shape)),
        Value::Object(fields) => fields.values_mut().for_each(|it| spread(it, dice, shape)),
        _ => {}
    }
}

struct Maker<'a> {
    layout: Layout<'a>,
    policies: Policies<'a>,
}

impl Maker<'_> {
    fn spread(&mut self, mut policy: Value) -> Value {
        spread(&mut policy, &mut self.layout.dice, self.layout.shape);
        policy
    }

    /// A zone takes no legacy policy. A few policies stay where they are written.
    fn placed(&mut self, mut policy: Value) -> Write {
        let dice = &mut self.layout.dice;
        let place = if policy["spec"].is_object() {
            dice.one(&[GLOBAL, GLOBAL, GLOBAL, EAST, WEST])
        } else {
            GLOBAL
        };
        if dice.percent(2) {
            policy["labels"][KDS_SYNC] = "disabled".into();
        }
        Write::new(place, self.spread(policy))
    }

    /// A policy about which zones a client prefers.
    fn locality(&mut self) -> Value {
        let dice = &mut self.layout.dice;
        let failover = |to: Value| json!({"crossZone": {"failover": [{"to": to}]}});
        let zone = dice.one(&[EAST, WEST]);
        let awareness = dice.one(&[
            json!({"disabled": true}),
            json!({"disabled": false}),
            failover(json!({"type": "Any"})),
            failover(json!({"type": "None"})),
            failover(json!({"type": "Only", "zones": [zone]})),
        ]);
        let multi_zone =
            json!({"kind": "MeshMultiZoneService", "labels": {DISPLAY_NAME: "web-all"}});
        let target = dice.one(&[json!({"kind": "Mesh"}), multi_zone]);
        let to = json!({"targetRef": target, "default": {"localityAwareness": awareness}});
        in_mesh("MeshLoadBalancingStrategy", "locality", json!({"to": [to]}))
    }

    /// A policy of the namespace `shop` for the clients of `cart`, in all zones or in one.
    fn producer(&mut self) -> Write {
        let dice = &mut self.layout.dice;
        let mut to = json!({"targetRef": {"kind": "MeshService", "name": "cart"}});
        let kind = dice.one(&["MeshTimeout", "MeshHTTPRoute"]);
        if kind == "MeshTimeout" {
            to["default"] = json!({"http": {"requestTimeout": format!("{PRODUCER_TIMEOUT}s")}});
        } else {
            let path = json!({"type": "ReplaceFullPath", "replaceFullPath": PRODUCER_PATH});
            to["rules"] = json!([{
                "matches": [{"path": {"type": "PathPrefix", "value": dice.one(&["/", "/a"])}}],
                "default": {"filters": [{"type": "URLRewrite", "urlRewrite": {"path": path}}]},
            }]);
        }
        let one_zone = json!({"kind": "MeshSubset", "tags": {ZONE: dice.one(&[EAST, WEST])}});
        let clients = dice.one(&[json!({"kind": "Mesh"}), json!({"kind": "Mesh"}), one_zone]);
        let spec = json!({"targetRef": clients, "to": [to]});
        let mut policy = in_namespace(in_mesh(kind, "producer", spec));
        policy["labels"][POLICY_ROLE] = "producer".into();
        Write::new(WEST, policy)
    }

    fn policies(&mut self) -> Vec<Write> {
        let shape = self.layout.shape;
        let mut all = Vec::new();
        for mut policy in self.policies.initial() {
            // The policies with which most calls work stay on the global.
            if policy["name"] != "all" && policy["name"] != "inbounds" {
                all.extend(self.layout.dice.percent(70).then(|| self.placed(policy)));
                continue;
            }
            if let Some(Value::Array(allowed)) = policy.pointer_mut("/spec/rules/0/default/allow") {
                let domain = |zone| format!("spiffe://{}", zone_domain(zone));
                let item = |zone| json!({"spiffeID": {"type": "Prefix", "value": domain(zone)}});
                allowed.extend([EAST, WEST].map(item));
            }
            all.push(Write::new(GLOBAL, policy));
        }
        if self.layout.dice.percent(25) {
            let policy = self.locality();
            all.push(self.placed(policy));
        }
        if shape.services != "Disabled" && self.layout.dice.percent(50) {
            all.push(self.producer());
        }
        if self.layout.dice.percent(5) {
            all.push(Write::new(GLOBAL, zone_record(WEST, false)));
        }
        all
    }

    fn change(&mut self, policies: &[Write]) -> Change {
        let Layout { dice, shape, .. } = &mut self.layout;
        let own = policies.iter().filter(|write| write.place == GLOBAL);
        let own: Vec<&Value> = own.map(|write| &write.body).collect();
        let old = (!own.is_empty()).then(|| dice.one(&own));
        let has_services = shape.services != "Disabled";
        let written = match (dice.below(20), old) {
            (0..=2, _) => self.layout.mesh(),
            (3 | 4, _) => zone_record(dice.one(&[EAST, WEST]), false),
            (5, _) if has_services => self.layout.multi_zone_service("web"),
            (6, _) if has_services => {
                return Change::Delete(self.layout.multi_zone_service("web"));
            }
            (7, _) if shape.services == "Exclusive" => self.layout.identity(),
            (8, _) if shape.has_identity => return Change::Delete(self.layout.identity()),
            (9 | 10, _) if !shape.external.is_empty() => self.layout.external_service(),
            (11, _) => self.locality(),
            (12..=16, Some(old)) if old["type"] == "Zone" => zone_record(WEST, true),
            (12 | 13, Some(old)) => return Change::Delete(old.clone()),
            (14..=16, Some(old)) => {
                let mut new = self.policies.of_kind(old["type"].as_str().unwrap());
                new["name"] = old["name"].clone();
                self.spread(new)
            }
            _ => {
                let new = self.policies.any();
                self.spread(new)
            }
        };
        Change::Write(written)
    }
}

/// Only a producer policy sets these, so an application that sees one has proof of it.
pub const PRODUCER_TIMEOUT: u64 = 17;
pub const PRODUCER_PATH: &str = "/of-producer";

pub fn case(seed: u64, ports: &ZonePorts) -> Case {
    let mut layout = Layout::new(seed, ports);
    let of_global = layout.of_global().into_iter();
    let mut base: Vec<Write> = of_global.map(|body| Write::new(GLOBAL, body)).collect();
    base.extend(layout.zone_proxies());
    base.extend(layout.servers());
    let mut calls = Vec::new();
    for (slot, chance) in [("east/client-1", 100), ("west/client-2", 30)] {
        if layout.dice.percent(chance) {
            let (client, its_calls) = layout.client(slot);
            base.push(client);
            calls.extend(its_calls);
        }
    }
    let unified = layout.dice.one(&[None, Some(EAST), Some(WEST)]);
    let policies = Policies {
        dice: Dice::new(!seed),
        shape: layout.shape,
        ports: &ports.shared,
        count: 0,
    };
    let mut maker = Maker { layout, policies };
    let policies = maker.policies();
    let change = maker.change(&policies);
    let outage = maker.layout.dice.percent(10).then(|| {
        let policy = maker.policies.of_kind("MeshTrafficPermission");
        Write::new(WEST, maker.spread(policy))
    });
    Case {
        base,
        policies,
        unified,
        calls,
        change,
        outage,
    }
}
