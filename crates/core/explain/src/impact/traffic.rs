//! Compares what two versions of an Envoy resource do to traffic.
//!
//! A legacy policy and its successor often write the same behaviour in other words. So both
//! versions lose their names and the values that equal Envoy's defaults, and routes are compared
//! request by request. Whatever still differs is reported, so a field that this module does not
//! know cannot change unnoticed. Permissions are compared elsewhere.

use super::{
    ResourcePair,
    guards::service_of,
    probes::{self, ANY_SENDER, SENDER},
};
use crate::{matchers::header, reader::from_json, zone::read};
use envoy_types::pb::envoy::config::route::v3::{HeaderMatcher, RouteMatch};
use ikada_api_types::explain::TrafficChange;
use ikada_envoy::type_urls;
use ikada_model::{JsonExt, labels::TAG_SERVICE};
use ikada_policy::gateway::hostname;
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, time::Instant};

/// The most differences of one resource that are listed.
const MAX_DIFFERENCES: usize = 32;

/// Envoy's defaults of the fields that only one generation of policies writes out.
const DEFAULT_TEXTS: [(&str, &str); 8] = [
    ("requestHeadersTimeout", "0s"),
    ("maxStreamDuration", "0s"),
    ("maxConnectionDuration", "0s"),
    ("perTryTimeout", "0s"),
    ("baseEjectionTime", "30s"),
    ("interval", "10s"),
    ("timeout", "15s"),
    ("code", "TooManyRequests"),
];
const DEFAULT_NUMBERS: [(&str, u64); 11] = [
    ("numRetries", 1),
    ("maxConnectAttempts", 1),
    ("maxConnections", 1024),
    ("maxPendingRequests", 1024),
    ("maxRequests", 1024),
    ("maxRetries", 3),
    ("maxEjectionPercent", 10),
    ("consecutive5xx", 5),
    ("consecutiveGatewayFailure", 5),
    ("consecutiveLocalOriginFailure", 5),
    ("enforcingFailurePercentageLocalOrigin", 0),
];

struct Differences {
    service: String,
    deadline: Instant,
    all: Vec<TrafficChange>,
    /// The fields and values that are listed already, for another request.
    seen: BTreeSet<String>,
}

/// The differences, with the minor ones last. The result is `None` if the resource is too large to
/// compare.
pub(super) fn differences(
    pair: &ResourcePair<'_>,
    deadline: Instant,
) -> Option<Vec<TrafficChange>> {
    let mut found = Differences {
        service: String::new(),
        deadline,
        all: Vec::new(),
        seen: BTreeSet::new(),
    };
    let [Some(old), Some(new)] = pair.sides else {
        // Other resources matter only through the listeners and routes that name them.
        if pair.type_url == type_urls::LISTENER {
            found.add(
                "",
                "/exists",
                &json!(pair.sides[0].is_some()),
                &json!(pair.sides[1].is_some()),
            );
        }
        return Some(found.all);
    };
    if pair.type_url == type_urls::SECRET {
        return Some(Vec::new());
    }
    let mut sides = [read(old)?, read(new)?];
    match pair.type_url {
        type_urls::LISTENER => found.of_listeners(sides)?,
        type_urls::ROUTE => found.of_tables([&sides[0], &sides[1]])?,
        _ => {
            found.service = service_of(pair.name).to_owned();
            sides.iter_mut().for_each(tidy);
            found.compare("", "", &sides[0], &sides[1]);
        }
    }
    found.all.sort_by_key(|change| change.minor);
    found.all.truncate(MAX_DIFFERENCES);
    Some(found.all)
}

impl Differences {
    fn add(&mut self, request: &str, path: &str, old: &Value, new: &Value) {
        // Only the successors normalize paths, and only they close a connection that stays idle.
        let is_idle =
            path.ends_with("dleTimeout") && (*old == "0s" || path.contains("HttpProtocolOptions"));
        let minor = is_idle
            || ["/normalizePath", "/tracing", "/accessLog"]
                .iter()
                .any(|part| path.contains(part));
        // Each request has its own path, so one example of a path that changes is enough.
        if self.seen.insert(if path == "/route/path" {
            path.to_owned()
        } else {
            format!("{path} {old} {new}")
        }) {
            let [before, after] = [old, new].map(|value| (!value.is_null()).then(|| value.clone()));
            self.all.push(TrafficChange {
                service: self.service.clone(),
                request: request.to_owned(),
                path: path.to_owned(),
                before,
                after,
                minor,
            });
        }
    }

    /// Adds the values that differ. An absent object is the same as an empty one.
    fn compare(&mut self, request: &str, path: &str, old: &Value, new: &Value) {
        let is_whole = path.ends_with("/clusters")
            || (path.ends_with("/tracing") && (old.is_null() || new.is_null()));
        match (old, new) {
            _ if old == new => {}
            (Value::Object(_), Value::Object(_) | Value::Null)
            | (Value::Null, Value::Object(_))
                if !is_whole =>
            {
                let fields: BTreeSet<&String> = [old, new]
                    .into_iter()
                    .filter_map(Value::as_object)
                    .flat_map(Map::keys)
                    .collect();
                fields.into_iter().for_each(|field| {
                    self.compare(
                        request,
                        &format!("{path}/{field}"),
                        &old[field],
                        &new[field],
                    )
                });
            }
            (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
                a.iter().zip(b).enumerate().for_each(|(at, (old, new))| {
                    self.compare(request, &format!("{path}/{at}"), old, new)
                });
            }
            _ => self.add(request, path, old, new),
        }
    }

    fn of_listeners(&mut self, mut sides: [Value; 2]) -> Option<()> {
        let tags = &sides[1]["metadata"]["filterMetadata"]["io.kuma.tags"];
        self.service = tags[TAG_SERVICE]
            .as_str()
            .or(tags["kuma.io/unified-name"].as_str())
            .unwrap_or_default()
            .to_owned();
        let [old, new] = sides.each_mut().map(|listener| {
            items_mut(listener, "filterChains")
                .map(take_http)
                .collect::<Vec<_>>()
        });
        for (old, new) in old
            .iter()
            .zip(&new)
            .filter_map(|(old, new)| old.as_ref().zip(new.as_ref()))
        {
            self.of_tables([&old.routes, &new.routes])?;
            self.of_faults([&old.faults, &new.faults])?;
        }
        sides.iter_mut().for_each(tidy);
        self.compare("", "", &sides[0], &sides[1]);
        Some(())
    }

    /// Fault filters choose their clients by a header. Each client that one of them names must meet
    /// the same faults.
    fn of_faults(&mut self, sides: [&Vec<Value>; 2]) -> Option<()> {
        let [old, new] = sides.map(|faults| Option::from_iter(faults.iter().map(read_fault)));
        let sides: [Vec<_>; 2] = [old?, new?];

        let mut senders = BTreeSet::from([ANY_SENDER.to_owned()]);
        for matcher in sides.iter().flatten().flat_map(|(headers, _)| headers) {
            senders.extend(probes::header_values(matcher)?);
        }

        for sender in senders {
            let request = probes::request(&[(SENDER.to_owned(), sender.clone())]);
            let [old, new] = sides.each_ref().map(|faults| {
                let met = faults.iter().filter(|(headers, _)| {
                    headers.iter().all(|it| header(it, &request) != Some(false))
                });
                met.map(|(_, effect)| effect.clone()).collect::<Value>()
            });
            self.compare(&format!("a request from {sender}"), "/faults", &old, &new);
            (Instant::now() < self.deadline).then_some(())?;
        }
        Some(())
    }

    /// Compares two `RouteConfiguration`s for each host name that either has.
    fn of_tables(&mut self, tables: [&Value; 2]) -> Option<()> {
        let names: BTreeSet<&str> = tables
            .into_iter()
            .flat_map(domains)
            .map(|(name, _)| name)
            .collect();
        for name in names {
            let hosts = tables.map(|table| {
                let matching =
                    domains(table).filter(|(domain, _)| hostname::contains(domain, name));
                matching
                    .min_by_key(|&(domain, _)| hostname::exactness(domain))
                    .map_or(&Value::Null, |(_, host)| host)
            });
            let [old, new] = hosts.map(|host| {
                let routes = host["routes"].items().iter();
                Option::from_iter(routes.map(|route| from_json(&route["match"])))
            });
            let matches: [Vec<RouteMatch>; 2] = [old?, new?];
            let matches = matches.each_ref().map(Vec::from_iter);

            for probe in probes::probes([&matches[0], &matches[1]], self.deadline)? {
                let [old, new] = [0, 1].map(|side| {
                    outcome(tables[side], hosts[side], probe.routes[side], &probe.path)
                });
                let host = if name == "*" {
                    String::new()
                } else {
                    format!(" for {name}")
                };
                let request = format!("{}{host}", probe.description);
                let answers = [&old, &new].map(answer);
                if answers[0] == answers[1] {
                    self.compare(&request, "", &old, &new);
                } else {
                    self.add(&request, "/answer", &answers[0], &answers[1]);
                }
            }
            (Instant::now() < self.deadline).then_some(())?;
        }
        Some(())
    }
}

/// The headers by which a fault filter chooses its requests, and what it does to them.
fn read_fault(fault: &Value) -> Option<(Vec<HeaderMatcher>, Value)> {
    let headers = Option::from_iter(fault["headers"].items().iter().map(from_json))?;
    Some((headers, without(fault, &["headers", "@type"])))
}

fn is_rbac(config: &Value) -> bool {
    config["@type"].text().ends_with(".rbac.v3.RBAC")
}

/// Who answers a request with this [`outcome`]: the proxy with a status or a redirect, or else a
/// backend.
fn answer(outcome: &Value) -> Value {
    outcome.get("status").cloned().unwrap_or_else(|| {
        if outcome["redirect"].is_null() {
            "forwarded"
        } else {
            "redirected"
        }
        .into()
    })
}

fn domains(table: &Value) -> impl Iterator<Item = (&str, &Value)> {
    table["virtualHosts"]
        .items()
        .iter()
        .flat_map(|host| host["domains"].texts().map(move |domain| (domain, host)))
}

fn items_mut<'a>(
    object: &'a mut Value,
    field: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object
        .get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

fn without(object: &Value, fields: &[&str]) -> Value {
    let kept = object
        .entries()
        .filter(|(field, _)| !fields.contains(&field.as_str()));
    Value::Object(
        kept.map(|(field, value)| (field.clone(), value.clone()))
            .collect(),
    )
}

/// The parts of a connection manager that are compared request by request.
struct Http {
    routes: Value,
    faults: Vec<Value>,
}

/// Removes those parts from a filter chain, and the filters that change no request.
fn take_http(chain: &mut Value) -> Option<Http> {
    let filters = chain.get_mut("filters")?.as_array_mut()?;
    filters.retain(|filter| !is_rbac(&filter["typedConfig"]));
    let config = filters
        .last_mut()?
        .get_mut("typedConfig")?
        .as_object_mut()?;
    add_shares(config);
    let http_filters = config.get_mut("httpFilters")?.as_array_mut()?;
    let faults = http_filters.extract_if(.., |filter| filter["name"] == "envoy.filters.http.fault");
    let faults = faults.map(|filter| filter["typedConfig"].clone()).collect();
    let only_counts = |filter: &Value| {
        // A rate limit filter without a bucket takes its limits from the routes.
        filter["name"] == "envoy.filters.http.grpc_stats"
            || (filter["name"] == "envoy.filters.http.local_ratelimit"
                && filter["typedConfig"]["tokenBucket"].is_null())
    };
    http_filters.retain(|filter| !is_rbac(&filter["typedConfig"]) && !only_counts(filter));
    let mut routes = config.remove("routeConfig").unwrap_or_default();
    if let Some(table) = routes.as_object_mut() {
        table.insert(
            "streamIdleTimeout".to_owned(),
            config
                .remove("streamIdleTimeout")
                .unwrap_or_else(|| "300s".into()),
        );
    }
    Some(Http { routes, faults })
}

/// Replaces the cluster or the weighted clusters of a route action or a TCP proxy with the
/// percentage that each cluster gets.
fn add_shares(action: &mut Map<String, Value>) {
    let one = action.remove("cluster");
    let weighted = action.remove("weightedClusters").unwrap_or_default();
    let weights = weighted["clusters"].items().iter().map(|cluster| {
        (
            &cluster["name"],
            cluster["weight"].as_f64().unwrap_or_default(),
        )
    });
    let weights: Vec<(&Value, f64)> = weights
        .chain(one.as_ref().map(|name| (name, 1.0)))
        .filter(|(_, weight)| *weight > 0.0)
        .collect();
    let total: f64 = weights.iter().map(|(_, weight)| weight).sum();
    let share = |name: &Value| {
        weights
            .iter()
            .filter(|(other, _)| *other == name)
            .map(|(_, weight)| weight)
            .sum::<f64>()
            * 100.0
            / total
    };
    let shares: Map<String, Value> = weights
        .iter()
        .filter_map(|(name, _)| Some((name.as_str()?.to_owned(), json!(share(name)))))
        .collect();
    action.extend((!shares.is_empty()).then(|| ("clusters".to_owned(), Value::Object(shares))));
}

/// All that happens to a request that takes the route at this position of a virtual host.
fn outcome(table: &Value, host: &Value, at: Option<usize>, path: &str) -> Value {
    let Some(route) = at.map(|at| &host["routes"][at]) else {
        return json!({"status": 404});
    };
    if let Some(response) = route.get("directResponse") {
        return json!({"status": response["status"]});
    }
    let mut all = without(route, &["name", "match"]);
    all["host"] = without(host, &["name", "domains", "routes", "retryPolicy"]);
    all["table"] = without(table, &["name", "virtualHosts", "streamIdleTimeout"]);
    if let Some(action) = all.get_mut("route").and_then(Value::as_object_mut) {
        add_shares(action);
        action
            .entry("retryPolicy")
            .or_insert_with(|| host["retryPolicy"].clone());
        action
            .entry("idleTimeout")
            .or_insert_with(|| table["streamIdleTimeout"].clone());
        let rest = route["match"]["prefix"]
            .as_str()
            .and_then(|prefix| path.strip_prefix(prefix))
            .unwrap_or_default();
        let by_prefix = action
            .remove("prefixRewrite")
            .and_then(|prefix| Some(format!("{}{rest}", prefix.as_str()?)));
        let is_replaced = action
            .get("regexRewrite")
            .is_some_and(|rewrite| rewrite["pattern"]["regex"] == ".*");
        let whole = is_replaced
            .then(|| action.remove("regexRewrite"))
            .flatten()
            .map(|rewrite| rewrite["substitution"].clone());
        action.insert(
            "path".to_owned(),
            whole.unwrap_or_else(|| by_prefix.as_deref().unwrap_or(path).into()),
        );
    }
    tidy(&mut all);
    all
}

/// Removes what has no effect, and sorts the lists whose order has none.
fn tidy(value: &mut Value) {
    value.as_array_mut().into_iter().flatten().for_each(tidy);
    let Some(fields) = value.as_object_mut() else {
        return;
    };
    for (field, value) in fields.iter_mut() {
        tidy(value);
        match (field.as_str(), value) {
            ("key", Value::String(name)) => name.make_ascii_lowercase(),
            ("retryOn", Value::String(words)) => {
                *words = Vec::from_iter(words.split(',').collect::<BTreeSet<_>>()).join(",")
            }
            ("requestHeadersToAdd" | "responseHeadersToAdd", Value::Array(headers)) => {
                headers.retain(|header| header["header"]["key"] != SENDER);
                headers.sort_by_cached_key(|header| header["header"]["key"].to_string());
            }
            ("requestHeadersToRemove" | "responseHeadersToRemove", Value::Array(names)) => {
                *names = names
                    .iter()
                    .filter_map(Value::as_str)
                    .filter(|name| *name != SENDER)
                    .map(|name| name.to_ascii_lowercase().into())
                    .collect();
            }
            ("outlierDetection", Value::Object(detection)) => {
                if !detection.contains_key("splitExternalLocalOriginErrors") {
                    detection.remove("enforcingLocalOriginSuccessRate");
                }
                let enforced = ["enforcingConsecutive5xx", "enforcingSuccessRate"]
                    .iter()
                    .any(|field| !detection.contains_key(*field));
                if !enforced
                    && detection
                        .iter()
                        .all(|(field, percent)| !field.starts_with("enforcing") || *percent == 0)
                {
                    detection.clear();
                }
            }
            _ => {}
        }
    }
    fields.retain(|field, value| {
        let is_default = DEFAULT_TEXTS
            .iter()
            .any(|(name, text)| *name == field.as_str() && *value == *text)
            || DEFAULT_NUMBERS
                .iter()
                .any(|(name, number)| *name == field.as_str() && *value == *number)
            || (field == "reuseConnection" && *value == true)
            || (field == "retryBackOff"
                && value["baseInterval"] == "0.025s"
                && value.get("maxInterval").is_none_or(|most| most == "0.250s"));
        !is_default && field != "statPrefix" && value.as_array().is_none_or(|list| !list.is_empty())
    });
}
