//! What policies say about a proxy.
//!
//! Many inbounds may have the same thousands of rules. They are made and written once, and go into
//! the answer as often as it takes without being copied. The other rules are written straight from
//! the matched ones, because a mesh may have some for each service.

use crate::{
    base::{
        body,
        call::Call,
        error::{ApiError, title},
        inspection_budget::ChargedText,
        reply::{self, Prepared},
    },
    handlers::inspection::inspect::find,
};
use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use ikada_model::{
    Dataplane, Json, JsonExt, Key, Kind, Labels, Resource, kinds::mesh_gateway::MeshGateway,
};
use ikada_policy::{
    InboundKey, InboundRule, MatchOptions, Matched, PolicyScope, ResourceRule, RuleOrigin,
    SubsetRule, SubsetTag, TypedMatch, budget, http_route::matches_hash, match_proxy,
    select::Proxy,
};
use ikada_traffic::insights::is_exclusive;
use ikada_world::World;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json, value::RawValue};
use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::Arc,
};

/// A resource without its times.
#[derive(Serialize)]
struct ShownResource<'a> {
    labels: &'a Labels,
    mesh: &'a str,
    name: &'a str,
    r#type: &'static str,
}

impl<'a> ShownResource<'a> {
    fn of(resource: &'a Resource) -> Self {
        ShownResource {
            labels: &resource.labels,
            mesh: resource.mesh(),
            name: resource.name(),
            r#type: resource.kind().name(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShownOrigin<'a> {
    resource_meta: ShownResource<'a>,
    rule_index: usize,
}

impl<'a> ShownOrigin<'a> {
    fn of(origin: &'a RuleOrigin) -> Self {
        ShownOrigin {
            resource_meta: ShownResource::of(&origin.policy),
            rule_index: origin.index,
        }
    }
}

/// A list whose items get their shown form only while they are written.
struct ShownList<'a, T, Shown>(&'a [T], fn(&'a T) -> Shown);

impl<T, Shown: Serialize> Serialize for ShownList<'_, T, Shown> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(self.1))
    }
}

#[derive(Serialize)]
struct ShownTag<'a> {
    key: &'a str,
    not: bool,
    value: &'a str,
}

#[derive(Serialize)]
struct ShownSubsetRule<'a> {
    conf: &'a Value,
    /// The rule for the proxy as a whole has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    matchers: Option<ShownList<'a, SubsetTag, ShownTag<'a>>>,
    origin: ShownList<'a, Arc<Resource>, ShownResource<'a>>,
}

impl<'a> ShownSubsetRule<'a> {
    fn of(rule: &'a SubsetRule) -> Self {
        let matchers = ShownList(&rule.subset[..], |tag| ShownTag {
            key: &tag.key,
            not: tag.not,
            value: &tag.value,
        });
        ShownSubsetRule {
            conf: &rule.conf,
            matchers: Some(matchers),
            origin: ShownList(&rule.origins[..], |policy| ShownResource::of(policy)),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShownResourceRule<'a> {
    conf: ShownList<'a, Arc<Value>, &'a Value>,
    origin: ShownList<'a, RuleOrigin, ShownOrigin<'a>>,
    resource_meta: ShownResource<'a>,
    resource_section_name: &'a str,
}

impl<'a> ShownResourceRule<'a> {
    fn of(rule: &'a ResourceRule) -> Self {
        ShownResourceRule {
            conf: ShownList(&rule.conf[..], |conf| &**conf),
            origin: ShownList(&rule.origins[..], ShownOrigin::of),
            resource_meta: ShownResource::of(&rule.resource),
            resource_section_name: &rule.section,
        }
    }
}

#[derive(Serialize)]
struct ShownInboundRule<'a> {
    conf: [Value; 1],
    #[serde(skip_serializing_if = "Option::is_none")]
    r#match: Option<Value>,
    origin: [ShownOrigin<'a>; 1],
}

impl<'a> ShownInboundRule<'a> {
    fn of(rule: &'a InboundRule) -> Self {
        let matcher = rule.r#match.as_ref();
        ShownInboundRule {
            conf: [Arc::unwrap_or_clone(rule.conf.tree())],
            r#match: matcher.and_then(|it| serde_json::to_value(it).ok()),
            origin: [ShownOrigin::of(&rule.origin)],
        }
    }
}

/// The inbound that a key means, as rules show it.
fn inbound(dp: &Dataplane, key: &InboundKey) -> Value {
    let n = &dp.networking;
    let found = n
        .inbound
        .iter()
        .find(|i| i.port == key.port && n.inbound_address(i) == key.address);
    let of_gateway = n
        .gateway
        .as_ref()
        .filter(|_| dp.is_builtin_gateway())
        .map(|gateway| &gateway.tags);
    let mut v = json!({
        "port": key.port,
        "tags": found.map(|i| &i.tags).or(of_gateway).cloned().unwrap_or_default(),
    });
    if let Some(name) = found.map(|i| &i.name).filter(|n| !n.is_empty()) {
        v["name"] = name.as_str().into();
    }
    v
}

/// A list of rules as text, by the list's place in memory.
type Texts = HashMap<usize, WrittenRules>;

struct WrittenRules {
    text: Bytes,
    /// Several inbounds have them.
    is_shared: bool,
}

/// Spaces in front of the end of a list of rules, see [`Inbound`].
const INDENT: &str = "\n     ";

/// Writes lists that are not written yet.
fn write_lists<'a, T: 'a, Shown: Serialize>(
    texts: &mut Texts,
    lists: impl Iterator<Item = &'a [T]>,
    show: fn(&'a T) -> Shown,
) -> serde_json::Result<()> {
    for list in lists.filter(|l| !l.is_empty()) {
        if let Some(known) = texts.get_mut(&list.as_ptr().addr()) {
            known.is_shared = true;
            continue;
        }

        let mut text = ChargedText::default();
        body::pretty_to(&mut text, &ShownList(list, show))?;
        let text = String::from_utf8(text.0).map_err(serde::ser::Error::custom)?;
        // The first charge is for the indented copy, and this one for the copy in the answer.
        budget::bytes(text.len());
        let written = WrittenRules {
            text: text.trim_end().replace('\n', INDENT).into(),
            is_shared: false,
        };
        texts.insert(list.as_ptr().addr(), written);
    }
    Ok(())
}

/// What is said about one inbound.
#[derive(Serialize)]
struct Inbound<'a> {
    inbound: Value,
    rules: &'a RawValue,
}

/// By inbound, sorted by port; inbounds that nothing speaks about are left out.
fn by_inbound<'a, T: 'a>(
    dp: &Dataplane,
    texts: &'a Texts,
    rules: impl Iterator<Item = (&'a InboundKey, &'a [T])>,
) -> Vec<Inbound<'a>> {
    let written =
        |rules: &[T]| serde_json::from_slice(&texts.get(&rules.as_ptr().addr())?.text).ok();
    let mut all: Vec<_> = rules.filter(|(_, rules)| !rules.is_empty()).collect();
    all.sort_by_key(|(k, _)| k.port);
    all.into_iter()
        .filter_map(|(k, rules)| {
            Some(Inbound {
                inbound: inbound(dp, k),
                rules: written(rules)?,
            })
        })
        .collect()
}

/// What policies of one kind say.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry<'a> {
    from_rules: Vec<Inbound<'a>>,
    inbound_rules: Vec<Inbound<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy_rule: Option<ShownSubsetRule<'a>>,
    to_resource_rules: Vec<ShownResourceRule<'a>>,
    to_rules: Vec<ShownSubsetRule<'a>>,
    r#type: &'static str,
    warnings: &'a [String],
}

impl<'a> Entry<'a> {
    /// `None` when the kind yields nothing.
    fn new(
        kind: Kind,
        t: &'a TypedMatch,
        dp: &Dataplane,
        exclusive: bool,
        texts: &'a Texts,
    ) -> Option<Self> {
        let mut resources: Vec<_> = t.to.resource.values().collect();
        resources.sort_by(|a, b| a.resource.name().cmp(b.resource.name()));
        let single = |rule| ShownSubsetRule {
            matchers: None,
            ..ShownSubsetRule::of(rule)
        };
        // Reading these rules merges them.
        let mut to_rules = Vec::new();
        if !exclusive {
            to_rules.extend(t.to.subset.iter().map(ShownSubsetRule::of));
        }

        let entry = Entry {
            from_rules: by_inbound(dp, texts, t.from.iter().map(|(k, r)| (k, &*r.subsets))),
            inbound_rules: by_inbound(dp, texts, t.inbound.iter().map(|(k, r)| (k, &***r))),
            proxy_rule: t.single.as_ref().map(single),
            to_resource_rules: resources.into_iter().map(ShownResourceRule::of).collect(),
            to_rules,
            r#type: kind.name(),
            warnings: &t.warnings,
        };
        let lists = entry.from_rules.len()
            + entry.inbound_rules.len()
            + entry.to_resource_rules.len()
            + entry.to_rules.len();
        (lists > 0 || entry.proxy_rule.is_some() || t.is_too_large).then_some(entry)
    }
}

/// The answer; what it has several times is the same text.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Answer<'a> {
    http_matches: Vec<Value>,
    resource: ShownResource<'a>,
    rules: Vec<Entry<'a>>,
}

/// Takes text as a list of pieces. Each list of rules that inbounds share is a piece of its own.
struct TextPieces<'a> {
    /// These are keyed by the place of their text in memory.
    lists: BTreeMap<usize, &'a WrittenRules>,
    done: Vec<Bytes>,
    text: ChargedText,
}

impl TextPieces<'_> {
    fn end_text(&mut self) {
        if !self.text.0.is_empty() {
            self.done.push(std::mem::take(&mut self.text).0.into());
        }
    }
}

impl io::Write for TextPieces<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let list = self.lists.get(&text.as_ptr().addr()).copied();
        match list.filter(|it| it.text.len() == text.len()) {
            Some(list) if list.is_shared => {
                self.end_text();
                self.done.push(list.text.clone());
            }
            // It has been charged already.
            Some(_) => self.text.0.extend_from_slice(text),
            None => return self.text.write(text),
        }
        Ok(text.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn http_matches(matched: &Matched) -> Vec<Value> {
    let routes = matched.of(Kind::MeshHTTPRoute);
    let confs = routes
        .to
        .subset
        .iter()
        .map(|s| &s.conf)
        .chain(routes.to.resource.values().flat_map(|r| &r.conf));
    let hashes: Map<String, Value> = confs
        .flat_map(|c| c["rules"].items())
        .filter_map(|rule| rule.get("matches"))
        .map(|m| (matches_hash(m), m.clone()))
        .collect();
    hashes
        .into_iter()
        .map(|(hash, m)| json!({"hash": hash, "match": m}))
        .collect()
}

fn write(
    resource: &Resource,
    matched: &Matched,
    dp: &Dataplane,
    exclusive: bool,
) -> serde_json::Result<Vec<Bytes>> {
    let mut texts = Texts::new();
    for (_, t) in matched.iter() {
        write_lists(
            &mut texts,
            t.from.values().map(|r| &*r.subsets),
            ShownSubsetRule::of,
        )?;
        write_lists(
            &mut texts,
            t.inbound.values().map(|r| &***r),
            ShownInboundRule::of,
        )?;
    }
    let rules = matched
        .iter()
        .filter_map(|(kind, t)| Entry::new(kind, t, dp, exclusive, &texts))
        .collect();

    let lists = texts.values().map(|it| (it.text.as_ptr().addr(), it));
    let mut pieces = TextPieces {
        lists: lists.collect(),
        done: Vec::new(),
        text: ChargedText::default(),
    };
    body::pretty_to(
        &mut pieces,
        &Answer {
            http_matches: http_matches(matched),
            resource: ShownResource::of(resource),
            rules,
        },
    )?;
    pieces.end_text();
    Ok(pieces.done)
}

/// A proxy that a MeshGateway would choose: gateways have rules also while none of theirs is there.
/// `None` without a selector.
pub(crate) fn proxy_of(gateway: &Resource) -> Option<Resource> {
    let tags = &gateway.view::<MeshGateway>()?.selectors.first()?.tags;
    let spec = json!({
        "networking": {"address": "127.0.0.1", "gateway": {"type": "BUILTIN", "tags": tags}},
    });
    let mut proxy = Resource::new(
        Key::new(Kind::Dataplane, gateway.mesh(), gateway.name()),
        Json::from_value(&spec),
    );
    proxy.labels = gateway.labels.share();
    Some(proxy)
}

/// `GET …/{dataplanes or meshgateways}/{name}/_rules`
pub fn answer(
    call: &Call,
    world: &World,
) -> Result<Prepared<reply::Json<ikada_api_types::rules::ProxyRules>>, ApiError> {
    let (kind, mesh, _) = call.target.id();
    let absent = |e: ApiError| {
        if e.title == title::GET {
            ApiError {
                title: format!("Could not retrieve {kind}"),
                ..e
            }
        } else {
            e
        }
    };
    let r = find(call, world).map_err(absent)?;
    let chosen = if kind == Kind::MeshGateway {
        Some(proxy_of(r).ok_or_else(|| {
            ApiError::internal(title::GET, format_args!("{} has no selector", r.key))
        })?)
    } else {
        None
    };
    let proxy = chosen.as_ref().unwrap_or(r);
    let exclusive = world.mesh(mesh).is_some_and(|mesh| is_exclusive(mesh));
    let unset = Dataplane::default();
    // By its tags the proxy might be another gateway's.
    let read = if kind == Kind::MeshGateway {
        Proxy::served_by(proxy, Some(r))
    } else {
        Proxy::new(world, proxy)
    };
    let matched = read
        .map(|proxy| {
            let scope = PolicyScope::whole(world, &proxy);
            match_proxy(world, &proxy, &scope, &MatchOptions::default())
        })
        .unwrap_or_default();
    let pieces = write(
        r,
        &matched,
        proxy.view::<Dataplane>().unwrap_or(&unset),
        exclusive,
    )
    .map_err(|e| ApiError::internal(title::GET, e))?;

    // The router searches a stream for keys much more slowly than a whole body.
    let text = match <[Bytes; 1]>::try_from(pieces) {
        Ok([whole]) => Body::from(whole),
        Err(pieces) => {
            Body::from_stream(tokio_stream::iter(pieces.into_iter().map(Ok::<Bytes, !>)))
        }
    };
    Ok(body::with_type(StatusCode::OK, "application/json", text).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_policy::match_policies;
    use ikada_world::{Command, EntryMeta, Op, Put};

    /// A proxy, and its permission with 120 rules.
    fn proxy_with_permission(ports: u16) -> (Arc<Resource>, Matched) {
        let inbounds: Vec<Value> = (1..=ports)
            .map(|port| json!({"port": port, "tags": {"kuma.io/service": "web"}}))
            .collect();
        let dp = json!({"networking": {"address": "10.0.0.1", "inbound": inbounds}});
        let dp = Arc::new(Resource::new(
            Key::new(Kind::Dataplane, "m", "web"),
            Json::from_value(&dp),
        ));
        let allow = |i: usize| {
            json!({
                "default": {
                    "allow": [{"spiffeID": {"type": "Exact", "value": format!("spiffe://m/{i}")}}],
                },
            })
        };
        let policy = json!({"rules": (0..120).map(allow).collect::<Vec<_>>()});
        let put = |kind, mesh: &str, name: &str, spec: &Value| {
            Op::Put(Put::new(
                Key::new(kind, mesh, name),
                Default::default(),
                Json::from_value(spec),
            ))
        };
        let ops = vec![
            put(Kind::Mesh, "", "m", &json!({})),
            put(Kind::MeshTrafficPermission, "m", "p", &policy),
        ];
        let (world, _, done) = World::empty().apply(
            EntryMeta {
                index: 1,
                time: Default::default(),
            },
            &Command { id: [1; 16], ops },
        );
        done.unwrap();
        let matched = match_policies(&world, &dp, &MatchOptions::default());
        (dp, matched)
    }

    #[test]
    fn the_rules_of_one_inbound_are_charged_at_most_twice() {
        let (dp, matched) = proxy_with_permission(1);
        let answer = || write(&dp, &matched, dp.view().unwrap(), false).unwrap();
        let size = answer().concat().len();
        let fits = |bytes| {
            let limits = budget::Limits {
                bytes,
                ..budget::Limits::PROXY
            };
            budget::run(limits, answer).is_ok()
        };

        assert!(fits(2 * size));
        assert!(!fits(size));
    }

    #[test]
    fn equal_rules_of_many_inbounds_are_written_once() {
        let (dp, matched) = proxy_with_permission(100);
        let pieces = write(&dp, &matched, dp.view().unwrap(), false).unwrap();
        let distinct: BTreeMap<usize, usize> = pieces
            .iter()
            .map(|p| (p.as_ptr().addr(), p.len()))
            .collect();
        let kept = distinct.values().sum::<usize>();
        let sent = pieces.iter().map(Bytes::len).sum::<usize>();
        assert!(kept * 50 < sent, "{kept} of {sent}");
        let answer: Value = serde_json::from_slice(&pieces.concat()).unwrap();
        assert_eq!(
            answer["rules"][0]["inboundRules"].as_array().unwrap().len(),
            100
        );
        assert_eq!(
            answer["rules"][0]["inboundRules"][99]["rules"][7]["match"],
            Value::Null
        );
        // As everything else is written.
        assert_eq!(pieces.concat(), body::pretty(&answer).unwrap());
    }

    #[test]
    fn a_kind_whose_rules_are_too_large_is_listed_with_its_warning() {
        let left_out = TypedMatch {
            is_too_large: true,
            warnings: vec!["too large".to_owned()],
            ..TypedMatch::default()
        };
        let dp = Dataplane::default();
        let texts = Texts::new();
        assert_eq!(
            Entry::new(Kind::MeshAccessLog, &left_out, &dp, false, &texts)
                .unwrap()
                .warnings,
            ["too large"]
        );
    }
}
