//! Which policies speak about which proxies. What they say: [`crate::handlers::inspection::rules`].

use crate::base::{
    call::Call,
    error::{ApiError, title},
    list::Page,
    reply::Json,
    require::require_mesh,
};
use ikada_api_types::inspection::{
    InboundPolicies, InboundPolicy, InboundPolicyRule, MergedPolicies, MergedPolicy, MergedRoutes,
    OutboundRoutes, PolicyOrigin, ResourceMeta, RouteRule, SelectedDataplanes,
};
use ikada_model::{
    Dataplane, JsonExt, Kind, Kri, Labels, MeshService, Resource, mesh_service::SelectorRule,
};
use ikada_policy::{
    InboundKey, MatchOptions, Matched, PolicyScope, Proxy, ResourceRule, http_route::matches_hash,
    index::candidate_proxies, legacy::Selectors, match_proxy, selection,
};
use ikada_traffic::insights::is_exclusive;
use ikada_world::{ResourceIter, World};
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) fn resource_meta(r: &Resource) -> ResourceMeta {
    ResourceMeta {
        labels: Labels::clone(&r.labels),
        mesh: r.mesh().to_owned(),
        name: r.name().to_owned(),
        r#type: r.kind().name().to_owned(),
    }
}

/// The resource that the path names.
pub(crate) fn find<'a>(call: &Call, world: &'a World) -> Result<&'a Arc<Resource>, ApiError> {
    let (kind, mesh, name) = call.target.id();
    require_mesh(world, kind, mesh)?;
    let title = if kind.descriptor().policy.is_some() {
        title::POLICY
    } else {
        title::GET
    };
    world
        .find(kind, mesh, name)
        .ok_or_else(|| ApiError::not_found(title))
}

/// At least the Dataplanes that a policy or a MeshService selects, ordered by name.
pub(super) fn candidates<'w>(world: &'w World, selecting: &Resource) -> ResourceIter<'w> {
    let mesh = selecting.mesh();
    match selecting.view::<MeshService>().map(|it| it.selector.rule()) {
        Some(SelectorRule::Tags(tags)) => world.candidates(Kind::Dataplane, mesh, tags),
        Some(SelectorRule::Labels(it)) => world.candidates(Kind::Dataplane, mesh, &it.match_labels),
        None if selecting.kind().is_target_ref_policy() => candidate_proxies(world, selecting),
        _ => Box::new(world.list_in(Kind::Dataplane, mesh)),
    }
}

/// `GET …/{policies or meshservices}/{name}/_resources/dataplanes`: the dataplanes that a policy or
/// MeshService selects.
pub fn dataplanes(call: &Call, world: &World) -> Result<Json<SelectedDataplanes>, ApiError> {
    let r = find(call, world)?;
    let query = &call.query;
    let page = Page::parse(query)?;
    let name = query.get("name").unwrap_or("");
    let older = (!r.kind().is_target_ref_policy()).then(|| Selectors::of(r));
    let selected = |dp: &&Arc<Resource>| {
        dp.name().contains(name)
            && match r.view::<MeshService>() {
                Some(service) => service.selector.inbounds(dp).is_some(),
                None => match &older {
                    Some(selectors) => dp
                        .view::<Dataplane>()
                        .is_some_and(|dataplane| selectors.select(dataplane)),
                    None => !selection(world, dp, r).is_empty(),
                },
            }
    };
    let all = candidates(world, r).filter(selected);
    let (total, shown) = page.of(all.filter(|dp| call.caller.reads(&dp.key)));
    Ok(Json(SelectedDataplanes {
        items: shown.into_iter().map(|dp| resource_meta(dp)).collect(),
        next: page
            .next(total)
            .map(|offset| query.link(&call.url(), offset)),
        total,
    }))
}

fn parse_kri(text: &str) -> Result<Kri, ApiError> {
    text.parse()
        .map_err(|e| ApiError::bad_request(format!("bad request: {e}")))
}

/// Distinct policies as `origins`.
fn kris<'a>(policies: impl IntoIterator<Item = &'a Arc<Resource>>) -> Vec<PolicyOrigin> {
    let mut all = Vec::new();
    for p in policies {
        let origin = PolicyOrigin {
            kri: Kri::of(p).to_string(),
        };
        if !all.contains(&origin) {
            all.push(origin);
        }
    }
    all
}

fn is_route(kind: Kind) -> bool {
    matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute)
}

/// Address and port of the inbound or zone listener with this section name.
fn section_key(dp: &Dataplane, section: &str) -> Option<InboundKey> {
    let n = &dp.networking;
    let inbound = n.inbound.iter().find(|i| i.section() == section);
    let listener = n.listeners.iter().find(|l| {
        if l.name.is_empty() {
            l.port.to_string() == section
        } else {
            l.name == section
        }
    });
    inbound
        .map(|i| InboundKey {
            address: n.inbound_address(i).to_owned(),
            port: i.port,
        })
        .or_else(|| {
            listener.map(|l| InboundKey {
                address: l.address.clone(),
                port: l.port,
            })
        })
}

/// The Dataplane of the path, and its policies. Of its outbounds and routes, only those that the
/// path names have all their rules.
fn matched<'w>(call: &Call, world: &'w World) -> Result<(&'w Arc<Resource>, Matched), ApiError> {
    let r = find(call, world)?;
    if !world.mesh(r.mesh()).is_some_and(|mesh| is_exclusive(mesh)) {
        return Err(ApiError::bad_request(
            "bad request: can't use _policies endpoint without meshService enabled",
        ));
    }
    let Some(proxy) = Proxy::new(world, r) else {
        return Ok((r, Matched::default()));
    };

    let named = ["outbound", "route"].map(|it| call.target.param(it).parse::<Kri>());
    let names = named.iter().flatten().map(|kri| kri.name.as_str());
    let scope = PolicyScope::of_destinations(world, &proxy, names);
    Ok((
        r,
        match_proxy(world, &proxy, &scope, &MatchOptions::default()),
    ))
}

fn merged(rule: &ResourceRule, kind: Kind) -> MergedPolicy {
    let conf = rule.conf.iter().map(|c| (**c).clone()).collect();
    MergedPolicy {
        conf,
        kind: kind.name().to_owned(),
        origins: kris(rule.origins.iter().map(|o| &o.policy)),
    }
}

/// `GET …/dataplanes/{name}/_policies`
pub fn of_proxy(call: &Call, world: &World) -> Result<Json<MergedPolicies>, ApiError> {
    let (_, matched) = matched(call, world)?;
    let rules = matched
        .iter()
        .filter_map(|(kind, t)| Some((kind, t.single.as_ref()?)));
    let policies = rules.map(|(kind, s)| MergedPolicy {
        conf: (*s.conf).clone(),
        kind: kind.name().to_owned(),
        origins: kris(s.origins.iter()),
    });
    Ok(Json(MergedPolicies {
        policies: policies.collect(),
    }))
}

/// `GET …/_inbounds/{inbound}/_policies`
pub fn of_inbound(call: &Call, world: &World) -> Result<Json<InboundPolicies>, ApiError> {
    let (r, matched) = matched(call, world)?;
    let section = parse_kri(call.target.param("inbound"))?.section;
    let key = r
        .view::<Dataplane>()
        .and_then(|dp| section_key(dp, &section));
    let key = key.ok_or_else(|| {
        ApiError::new(http::StatusCode::NOT_FOUND, title::GET, "inbound not found")
    })?;
    let rules = matched
        .iter()
        .filter_map(|(kind, t)| Some((kind, t.inbound.get(&key).filter(|r| !r.is_empty())?)));
    let policies = rules.map(|(kind, rules)| InboundPolicy {
        kind: kind.name().to_owned(),
        origins: kris(rules.iter().map(|r| &r.origin.policy)),
        rules: rules
            .iter()
            .map(|r| InboundPolicyRule {
                conf: std::sync::Arc::unwrap_or_clone(r.conf.tree()),
                kri: Kri::of(&r.origin.policy).to_string(),
            })
            .collect(),
    });
    Ok(Json(InboundPolicies {
        policies: policies.collect(),
    }))
}

/// `GET …/_outbounds/{outbound}/_policies`
pub fn of_outbound(call: &Call, world: &World) -> Result<Json<MergedPolicies>, ApiError> {
    let (_, matched) = matched(call, world)?;
    let outbound = parse_kri(call.target.param("outbound"))?;
    Ok(Json(MergedPolicies {
        policies: matched
            .iter()
            .filter_map(|(kind, t)| Some(merged(t.to.compute(&outbound)?, kind)))
            .collect(),
    }))
}

/// `GET …/_outbounds/{outbound}/_routes`
pub fn routes_of_outbound(call: &Call, world: &World) -> Result<Json<OutboundRoutes>, ApiError> {
    let (_, matched) = matched(call, world)?;
    let outbound = parse_kri(call.target.param("outbound"))?;
    let kinds = matched.iter().filter(|(kind, _)| is_route(*kind));
    Ok(Json(OutboundRoutes {
        routes: kinds
            .filter_map(|(kind, t)| Some(routes(t.to.compute(&outbound)?, kind)))
            .collect(),
    }))
}

/// `GET …/_outbounds/{outbound}/_routes/{route}/_policies`
pub fn of_route(call: &Call, world: &World) -> Result<Json<MergedPolicies>, ApiError> {
    let (r, matched) = matched(call, world)?;
    let outbound = parse_kri(call.target.param("outbound"))?;
    let route = parse_kri(call.target.param("route"))?;
    let kinds = matched.iter().filter(|(kind, _)| !is_route(*kind));
    let policies = kinds.filter_map(|(kind, t)| {
        Some(merged(
            t.to.resource_context(Some(&route), Some(&outbound), r.mesh())?,
            kind,
        ))
    });
    Ok(Json(MergedPolicies {
        policies: policies.collect(),
    }))
}

/// Rules of the routes of a destination, each with the route it comes from.
fn routes(rule: &ResourceRule, kind: Kind) -> MergedRoutes {
    // A conf of MeshTCPRoute is its one rule.
    let items = rule.conf.iter().flat_map(|c| {
        if kind == Kind::MeshTCPRoute {
            std::slice::from_ref(&**c)
        } else {
            c["rules"].items()
        }
    });
    let rules: Vec<_> = items
        .map(|item| {
            let conf = item.get("default").cloned().unwrap_or_else(|| json!({}));
            if kind == Kind::MeshTCPRoute {
                return RouteRule {
                    conf,
                    kri: String::new(),
                    matches: Value::Null,
                };
            }
            let matches = item.get("matches").cloned().unwrap_or(Value::Null);
            let origin = rule.origin_by_matches.get(&matches_hash(&matches));
            let kri = origin
                .map(|o| Kri::of(&o.policy).to_string())
                .unwrap_or_default();
            RouteRule { conf, kri, matches }
        })
        .collect();
    MergedRoutes {
        kind: kind.name().to_owned(),
        origins: kris(rule.origins.iter().map(|o| &o.policy)),
        rules,
    }
}
