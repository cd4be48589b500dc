//! Policies and the proxies that they hold for, as `kumactl inspect` asks for them.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        inspection_budget::charged,
        reply::Json,
    },
    handlers::inspection::{
        gateway_policies::Gateway,
        inspect::{candidates, find},
    },
};
use ikada_model::{
    Dataplane, JsonExt, Kind, Resource,
    dataplane::{Networking, Tags},
    rest,
};
use ikada_policy::{
    InboundKey, MatchOptions, SubsetRule, TypedMatch, budget, cluster_of_tags,
    legacy::{Attachment, OlderPolicies},
    match_policies,
    select::selected_gateway,
    selection,
};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

fn listed(items: Vec<Value>) -> Value {
    let mut out = json!({"total": items.len()});
    out["items"] = Value::Array(items);
    out
}

/// An attachment as Kuma writes it. The proxy as a whole has no name and no service.
fn attachment(at: &Attachment) -> Value {
    if *at == Attachment::WHOLE {
        json!({"type": at.part})
    } else {
        json!({"type": at.part, "name": at.name, "service": at.service})
    }
}

/// `GET …/dataplanes/{name}/policies`: the policies that select a proxy. TargetRef policies belong
/// to the proxy as a whole.
pub fn of_dataplane(call: &Call, world: &World) -> Result<Json<Value>, ApiError> {
    let r = find(call, world)?;
    let mesh = call.target.mesh();
    if let Some(gateway) = Gateway::of(world, r) {
        return Ok(Json(gateway.policies()));
    }
    let matched = match_policies(world, r, &MatchOptions::default());
    let older = OlderPolicies::of(world, mesh, call.state.options.service_names.1);
    let unset = Dataplane::default();
    let of_older = OlderPolicies::KINDS
        .into_iter()
        .flat_map(|kind| older.attached(kind, r.name(), r.view().unwrap_or(&unset)));
    let mut all: BTreeMap<Attachment, BTreeMap<&str, Vec<_>>> = BTreeMap::new();
    for (at, policy) in matched
        .iter()
        .flat_map(|(_, t)| t.policies.iter())
        .map(|policy| (Attachment::WHOLE, &**policy))
        .chain(of_older)
    {
        all.entry(at)
            .or_default()
            .entry(policy.kind().name())
            .or_default()
            .push(charged(Value::Object(rest::meta(policy))));
    }
    let item = |(at, policies): (Attachment, BTreeMap<&str, Vec<Value>>)| {
        let mut item = attachment(&at);
        item["matchedPolicies"] = json!(policies);
        item
    };
    let mut out = listed(all.into_iter().map(item).collect());
    out["kind"] = "SidecarDataplane".into();
    Ok(Json(out))
}

/// `GET …/{policies}/{name}/dataplanes`: the proxies that a policy selects. A policy that is not
/// there selects none, as in Kuma.
pub fn of_policy(call: &Call, world: &World) -> Result<Json<Value>, ApiError> {
    let (kind, mesh, name) = call.target.id();
    crate::base::require::require_mesh(world, kind, mesh)?;
    let Some(policy) = world.find(kind, mesh, name) else {
        return Ok(Json(listed(Vec::new())));
    };
    let older = OlderPolicies::of(world, mesh, call.state.options.service_names.1);
    let shown = |dp: &Arc<Resource>| {
        ikada_policy::deadline::check();
        let view = dp.view::<Dataplane>()?;
        if view.is_builtin_gateway() {
            if !kind.is_target_ref_policy() {
                return Gateway::of(world, dp)?.affected_by(policy);
            }
            let selects = !selection(world, dp, policy).is_empty();
            let gateway = selected_gateway(world, dp, view).filter(|_| selects)?;
            let [dataplane, gateway] =
                [dp, gateway].map(|r| json!({"mesh": mesh, "name": r.name()}));
            return Some(json!({
                "kind": "MeshGatewayDataplane",
                "dataplane": dataplane,
                "gateway": gateway,
                "listeners": [],
            }));
        }
        let mut parts: Vec<Attachment> = if kind.is_target_ref_policy() {
            (!selection(world, dp, policy).is_empty())
                .then_some(Attachment::WHOLE)
                .into_iter()
                .collect()
        } else {
            older
                .attached(kind, dp.name(), view)
                .into_iter()
                .filter(|(_, winner)| winner.key == policy.key)
                .map(|(at, _)| at)
                .collect()
        };
        parts.sort();
        let attachments: Vec<Value> = parts.iter().map(attachment).collect();
        (!parts.is_empty()).then(|| {
            json!({
                "kind": "SidecarDataplane",
                "dataplane": {"mesh": mesh, "name": dp.name()},
                "attachments": attachments,
            })
        })
    };
    Ok(Json(listed(
        candidates(world, policy)
            .filter(|dp| call.caller.reads(&dp.key))
            .filter_map(shown)
            .collect(),
    )))
}

/// `GET …/meshgateways/{name}/dataplanes`: the proxies that serve a builtin gateway.
pub fn of_gateway(call: &Call, world: &World) -> Result<Json<Value>, ApiError> {
    let gateway = find(call, world)?;
    let mesh = call.target.mesh();
    let serves = |dp: &&Arc<Resource>| {
        let found = dp
            .view::<Dataplane>()
            .filter(|d| d.is_builtin_gateway())
            .and_then(|d| selected_gateway(world, dp, d));
        found.is_some_and(|g| g.key == gateway.key)
    };
    let dataplanes = world
        .list_in(Kind::Dataplane, mesh)
        .filter(serves)
        .filter(|dp| call.caller.reads(&dp.key));
    Ok(Json(listed(
        dataplanes
            .map(|dp| json!({"dataplane": {"mesh": mesh, "name": dp.name()}}))
            .collect(),
    )))
}

/// What of a proxy a rule speaks about.
#[derive(Default)]
struct RuleSubject<'a> {
    name: String,
    addresses: BTreeSet<String>,
    tags: Option<&'a Tags>,
}

fn entry(kind: Kind, what: &str, place: &RuleSubject<'_>, rule: &SubsetRule) -> Value {
    let subset: BTreeMap<&str, String> = rule
        .subset
        .iter()
        .map(|t| {
            (
                t.key.as_str(),
                if t.not {
                    format!("!{}", t.value)
                } else {
                    t.value.clone()
                },
            )
        })
        .collect();
    let origins: Vec<_> = rule
        .origins
        .iter()
        .map(|o| json!({"mesh": o.mesh(), "name": o.name()}))
        .collect();
    let mut v = json!({
        "type": what,
        "policyType": kind.name(),
        "subset": subset,
        "conf": *rule.conf,
        "origins": origins,
    });
    if !place.name.is_empty() {
        v["name"] = place.name.as_str().into();
    }
    if !place.addresses.is_empty() {
        v["addresses"] = json!(place.addresses);
    }
    if let Some(tags) = place.tags {
        v["tags"] = json!(tags);
        v["service"] = tags
            .get(ikada_model::labels::TAG_SERVICE)
            .map_or("", String::as_str)
            .into();
    }
    charged(v)
}

/// Rules by clients, one entry each.
fn inbound_rules(kind: Kind, t: &TypedMatch, n: &Networking, out: &mut Vec<Value>) {
    for (key, rules) in &t.from {
        let inbound = n.inbound.iter().find(|i| {
            *key == InboundKey {
                address: n.inbound_address(i).to_owned(),
                port: i.port,
            }
        });
        let tags = inbound.map(|i| &i.tags);
        let place = RuleSubject {
            name: tags.map(cluster_of_tags).unwrap_or_default(),
            addresses: [key.to_string()].into(),
            tags,
        };
        out.extend(
            rules
                .subsets
                .iter()
                .map(|rule| entry(kind, "ClientSubset", &place, rule)),
        );
    }
}

/// Rules by destination: outbounds to one destination are one entry. Those to resources are seen
/// with `_rules`.
fn outbound_rules(kind: Kind, t: &TypedMatch, outbounds: &[(String, &Tags)], out: &mut Vec<Value>) {
    let mut places: BTreeMap<String, RuleSubject<'_>> = BTreeMap::new();
    for (address, tags) in outbounds {
        let name = cluster_of_tags(tags);
        let place = places.entry(name.clone()).or_insert_with(|| RuleSubject {
            name,
            tags: Some(*tags),
            ..RuleSubject::default()
        });
        place.addresses.insert(address.clone());
    }
    for place in places.values() {
        if let Some(rule) = place.tags.and_then(|tags| t.to.for_tags(tags)) {
            out.push(entry(kind, "DestinationSubset", place, rule));
        }
    }
}

/// What the listeners of a builtin gateway do with the traffic that they forward.
fn listener_rules(kind: Kind, t: &TypedMatch, out: &mut Vec<Value>) {
    for (key, rules) in &t.gateway.by_listener {
        let place = RuleSubject {
            addresses: [key.to_string()].into(),
            ..RuleSubject::default()
        };
        out.extend(
            rules
                .subset
                .iter()
                .map(|rule| entry(kind, "DestinationSubset", &place, rule)),
        );
    }
}

/// Most rules that are written in this form, each with its conf; `_rules` writes what inbounds have
/// in common once.
const MAX_RULES: usize = 10_000;

/// `GET …/dataplanes/{name}/rules`: what policies say about a proxy whose destinations are known by
/// tags.
pub fn rules(call: &Call, world: &World) -> Result<Json<Value>, ApiError> {
    let r = find(call, world)?;
    let unset = Dataplane::default();
    let dataplane = r.view::<Dataplane>().unwrap_or(&unset);
    let older = OlderPolicies::of(world, r.mesh(), call.state.options.service_names.1);
    let n = &dataplane.networking;
    let outbounds = older.outbounds(r.name(), dataplane);
    let mut items = Vec::new();
    let matched = match_policies(world, r, &MatchOptions::default());
    let by_clients: usize = matched
        .iter()
        .flat_map(|(_, t)| t.from.values())
        .map(|r| r.subsets.len())
        .sum();
    if by_clients > MAX_RULES {
        let detail = format!(
            "policies make {by_clients} rules for it, which is too much for this form (at most \
             {MAX_RULES}): see _rules"
        );
        return Err(ApiError::new(
            http::StatusCode::PAYLOAD_TOO_LARGE,
            title::GET,
            detail,
        ));
    }
    // This form repeats the confs for each inbound.
    let confs = matched
        .iter()
        .flat_map(|(_, t)| t.from.values())
        .flat_map(|r| r.subsets.iter());
    if budget::run(budget::Limits::PROXY, || {
        confs.for_each(|rule| budget::copy(&rule.conf))
    })
    .is_err()
    {
        return Err(ApiError::new(
            http::StatusCode::PAYLOAD_TOO_LARGE,
            title::GET,
            "its rules are too large for this form: see _rules",
        ));
    }
    for (kind, t) in matched.iter() {
        inbound_rules(kind, t, n, &mut items);
        outbound_rules(kind, t, &outbounds, &mut items);
        listener_rules(kind, t, &mut items);
        items.extend(
            t.single
                .as_ref()
                .map(|rule| entry(kind, "SingleItem", &RuleSubject::default(), rule)),
        );
    }
    let text = |v: &Value, field: &str| v[field].text().to_owned();
    items.sort_by_cached_key(|v| (text(v, "name"), text(v, "type")));
    Ok(Json(listed(items)))
}
