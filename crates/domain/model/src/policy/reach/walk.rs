//! Applies the declarations to a spec.

use super::{Field, Owned, Reach, declaration, pin_targets, table::MAX_RING_SIZE};
use crate::{
    BackendRef, GoDuration, JsonExt, Kind, Violation,
    envoy_rules::format,
    labels::{MESH, TAG_SERVICE},
    violation::Place,
};
use serde::Deserialize;
use serde_json::{Value, json};

const MAX_REPORTED: usize = 16;
const MAX_MIRRORS: usize = 4;
/// Each command can copy a whole header of the call.
const MAX_COMMANDS: usize = 16;
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// The commands with these prefixes describe the call. Others can read the client's environment.
const COMMANDS_OF_CALLS: &str = "BYTES_ DOWNSTREAM_ DURATION GRPC_ PATH PROTOCOL QUERY_ REQ RESP \
                                 ROUTE_ SPAN_ID START_TIME STREAM_ID TRACE_ID UNIQUE_ID UPSTREAM_";

/// Why a value goes beyond the calls to the writer's service.
#[derive(Debug, thiserror::Error)]
enum Excess {
    #[error("acts on the client's machine, so it must not be set")]
    Machine,
    #[error("must be from 0 to {0}")]
    Number(u64),
    #[error("must be at least {0}")]
    ShortDuration(GoDuration),
    #[error("must be at most {0}")]
    LongDuration(GoDuration),
    #[error("must have at most {0} bytes")]
    Bytes(usize),
    #[error("must have at most {0} items")]
    Items(usize),
    #[error("must lead to a service of the policy's owner")]
    ForeignBackend,
    #[error("a rule may have at most {} mirrors", MAX_MIRRORS)]
    Mirrors,
    #[error("the headers of a rule may have at most {} commands", MAX_COMMANDS)]
    Commands,
    #[error("the headers of a rule may have at most {} bytes", MAX_HEADER_BYTES)]
    HeaderBytes,
    #[error("must not use %{0}%")]
    Command(&'static str),
    #[error("must not set an x-envoy- header")]
    EnvoyHeader,
    #[error("must not be a MeshHTTPRoute")]
    RouteTarget,
    #[error("must have a ringHash.maxRingSize")]
    UnboundedRing,
}

/// What the current rule adds to each call.
#[derive(Default)]
struct RuleCost {
    mirrors: usize,
    commands: usize,
    header_bytes: usize,
}

struct Walk<'a> {
    owned: Owned<'a>,
    rule: RuleCost,
    found: Vec<Violation>,
}

/// Changes a spec so that it acts only on calls to the writer's services, and returns the first few
/// values that went further. Such a value is set to its bound or removed. A foreign backend becomes
/// one that does not exist, so that its share of the calls fails.
pub fn confine(kind: Kind, spec: &mut Value, owned: Owned<'_>) -> Vec<Violation> {
    if let Owned::Namespace(own) = owned {
        pin_targets(own, spec);
    }
    let Some((name, reach)) = declaration(kind) else {
        return Vec::new();
    };
    let mut walk = Walk {
        owned,
        rule: RuleCost::default(),
        found: Vec::new(),
    };
    let root = Place::Root(if kind.is_target_ref_policy() {
        "spec"
    } else {
        ""
    });
    let at = Place::Field(&root, name);
    // Such a policy applies to the services of the route, whatever its own `to` names.
    if spec["targetRef"]["kind"] == "MeshHTTPRoute" {
        walk.report(&Place::Field(&root, "targetRef"), &Excess::RouteTarget);
        spec[name] = json!([]);
    }
    match spec.get_mut(name) {
        Some(part) => {
            walk.visit(reach, part, &at);
            for (index, item) in part.as_array_mut().into_iter().flatten().enumerate() {
                walk.defaults(kind, item, &Place::Index(&at, index));
            }
        }
        // A TrafficLog without a conf writes to the default backend of its mesh.
        None if matches!(reach, Reach::Machine) => walk.report(&at, &Excess::Machine),
        None => {}
    }
    walk.found
}

impl Walk<'_> {
    fn report(&mut self, at: &Place<'_>, excess: &Excess) {
        if self.found.len() < MAX_REPORTED {
            let message = format!("{excess} in a policy for the proxies of other teams");
            self.found.push(Violation::new(at.to_string(), message));
        }
    }

    /// Confines a value. One that is to be removed becomes null.
    fn visit(&mut self, reach: Reach, value: &mut Value, at: &Place<'_>) {
        if value.is_null() {
            return;
        }
        if let Some(excess) = self.excess(reach, value) {
            self.report(at, &excess);
            *value = replacement(reach, value);
        }
        match (reach, value) {
            (Reach::Object(declared) | Reach::Header(declared), Value::Object(fields)) => {
                for (name, field) in fields.iter_mut() {
                    self.visit(reach_of(declared, name), field, &Place::Field(at, name));
                }
                fields.retain(|_, field| !field.is_null());
            }
            (Reach::List(_, inner) | Reach::Each(inner), Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.visit(*inner, item, &Place::Index(at, index));
                }
                items.retain(|item| !item.is_null());
            }
            (Reach::Each(inner), Value::Object(entries)) => {
                for (key, entry) in entries.iter_mut() {
                    self.visit(*inner, entry, &Place::Key(at, key));
                }
            }
            (Reach::Rules(declared), Value::Array(rules)) => {
                for (index, rule) in rules.iter_mut().enumerate() {
                    self.rule = RuleCost::default();
                    self.visit(Reach::Object(declared), rule, &Place::Index(at, index));
                }
            }
            (Reach::FilteredBackend(inner), backend) => {
                self.pin_namespace(backend);
                if let Some(filters) = backend.get_mut("filters") {
                    self.visit(*inner, filters, &Place::Field(at, "filters"));
                }
            }
            (Reach::Backend | Reach::Mirror, backend) => self.pin_namespace(backend),
            _ => {}
        }
    }

    /// Checks a value, but not its fields or items.
    fn excess(&mut self, reach: Reach, value: &Value) -> Option<Excess> {
        let duration = || GoDuration::parse(value.text()).ok();
        match reach {
            Reach::Calls | Reach::Target | Reach::Object(_) | Reach::Each(_) | Reach::Rules(_) => {
                None
            }
            Reach::Machine => (value.as_bool() != Some(false)).then_some(Excess::Machine),
            Reach::AtMost(limit) => {
                // Protobuf writes a number of 64 bits as a string.
                let number = value.as_u64().or_else(|| value.text().parse().ok());
                number
                    .is_none_or(|number| number > limit)
                    .then_some(Excess::Number(limit))
            }
            Reach::AtLeastSeconds(seconds) => {
                let limit = GoDuration::from_secs(seconds);
                let is_short = duration().is_none_or(|given| given < limit);
                is_short.then_some(Excess::ShortDuration(limit))
            }
            Reach::AtMostSeconds(seconds) => {
                let limit = GoDuration::from_secs(seconds);
                let is_long = duration().is_none_or(|given| given > limit);
                is_long.then_some(Excess::LongDuration(limit))
            }
            Reach::Bytes(limit) => (value.text().len() > limit).then_some(Excess::Bytes(limit)),
            Reach::List(limit, _) => (value.items().len() > limit).then_some(Excess::Items(limit)),
            Reach::Header(_) => self.excess_of_header(value),
            Reach::Backend | Reach::FilteredBackend(_) => self.excess_of_backend(value),
            Reach::Mirror if self.rule.mirrors == MAX_MIRRORS => Some(Excess::Mirrors),
            Reach::Mirror => {
                self.rule.mirrors += 1;
                self.excess_of_backend(value)
            }
            Reach::BackendTags if value.get(MESH).is_some() => Some(Excess::ForeignBackend),
            Reach::BackendTags => {
                // The wildcard stands for the service that the client has called.
                let name = value.get(TAG_SERVICE).filter(|name| name.text() != "*")?;
                let backend = json!({"kind": "MeshServiceSubset", "name": name, "tags": value});
                self.excess_of_backend(&backend)
            }
        }
    }

    fn excess_of_backend(&self, value: &Value) -> Option<Excess> {
        let backend = BackendRef::deserialize(value);
        let is_owned = backend.is_ok_and(|backend| self.owned.contains(&backend));
        (!is_owned).then_some(Excess::ForeignBackend)
    }

    fn excess_of_header(&mut self, header: &Value) -> Option<Excess> {
        let name = header.get("name").unwrap_or(&header["key"]).text();
        let value = header["value"].text();
        // A header such as `x-envoy-max-retries` would lift the other bounds.
        if name.to_ascii_lowercase().starts_with("x-envoy-") {
            return Some(Excess::EnvoyHeader);
        }
        for command in format::possible_commands(value) {
            if !COMMANDS_OF_CALLS
                .split(' ')
                .any(|prefix| command.starts_with(prefix))
            {
                return Some(Excess::Command(command));
            }
            self.rule.commands += 1;
            if self.rule.commands > MAX_COMMANDS {
                return Some(Excess::Commands);
            }
        }
        // Each part of a value with commas becomes a header of its own.
        self.rule.header_bytes += name.len() * value.split(',').count() + value.len();
        (self.rule.header_bytes > MAX_HEADER_BYTES).then_some(Excess::HeaderBytes)
    }

    /// When a client's route is merged into the rule, a name without a namespace would mean the
    /// client's own service.
    fn pin_namespace(&self, value: &mut Value) {
        let is_by_name = BackendRef::deserialize(&*value)
            .is_ok_and(|backend| backend.is_real() && backend.target_ref.labels.is_empty());
        if let (Owned::Namespace(own), Value::Object(fields)) = (self.owned, value)
            && is_by_name
            && !own.is_empty()
        {
            fields.insert("namespace".to_owned(), own.into());
        }
    }

    /// Confines what the absent fields of a `to` item mean.
    fn defaults(&mut self, kind: Kind, item: &mut Value, at: &Place<'_>) {
        // With uneven weights, Envoy grows a ring up to its default of eight million entries.
        if let Some(balancer) = item.pointer_mut("/default/loadBalancer")
            && balancer["type"] == "RingHash"
            && let Value::Object(fields) = balancer
            && let Value::Object(ring) = fields.entry("ringHash").or_insert_with(|| json!({}))
            && !ring.contains_key("maxRingSize")
        {
            ring.insert("maxRingSize".to_owned(), MAX_RING_SIZE.into());
            // Generation recognizes only the policy of a namespace, so no other gets this default.
            if matches!(self.owned, Owned::Where(_)) {
                self.report(at, &Excess::UnboundedRing);
            }
        }
        // A TCP route without rules leads to its target. As a backend, a plain name means the
        // service of a machine.
        if kind == Kind::MeshTCPRoute
            && item["rules"].items().is_empty()
            && let Some(excess) = self.excess_of_backend(&item["targetRef"])
        {
            self.report(&Place::Field(at, "rules"), &excess);
            *item = json!({"targetRef": {"kind": "MeshService"}});
        }
    }
}

fn reach_of(declared: &[Field], name: &str) -> Reach {
    declared
        .iter()
        .find(|(names, _)| names.split(' ').any(|known| known == name))
        .map_or(Reach::Machine, |(_, reach)| *reach)
}

/// The value that takes the place of one that goes too far.
fn replacement(reach: Reach, value: &Value) -> Value {
    match reach {
        Reach::AtMost(limit) => limit.into(),
        Reach::AtLeastSeconds(limit) | Reach::AtMostSeconds(limit) => {
            json!(GoDuration::from_secs(limit))
        }
        Reach::List(limit, _) => value.items().iter().take(limit).cloned().collect(),
        Reach::Backend | Reach::FilteredBackend(_) | Reach::Mirror => {
            json!({"kind": "MeshService", "weight": value["weight"].as_u64().unwrap_or(1)})
        }
        _ => Value::Null,
    }
}
