//! What one listener does with a call: the choice of a filter chain, its filters, and its route.
//!
//! Filters and matchers are evaluated only if this module knows them. Any other makes the result
//! unknown, so that one which the generators gain later cannot make an answer false.

use super::{
    opa,
    site::{Configuration, Name},
};
use crate::{
    matchers::{Holds, Request, all, header, string},
    path::{self, Normalized},
    rbac::{Caller, Decision, predicate},
    route::{self, seconds, text},
};
use ikada_api_types::explain::{CallRoute, Verdict};
use ikada_envoy::type_urls;
use ikada_model::JsonExt;
use serde_json::Value;

/// The filters that let every call pass. A rate limit does so until the load exceeds it.
const HARMLESS: [&str; 8] = [
    "network.set_filter_state.v3.Config",
    "local_ratelimit.v3.LocalRateLimit",
    "http.ratelimit.v3.RateLimit",
    "http.set_metadata.v3.Config",
    "kafka_broker.v3.KafkaBroker",
    "grpc_stats.v3.FilterConfig",
    "compressor.v3.Compressor",
    "router.v3.Router",
];

/// The shares of the routes that divide a request add up to this number.
const MILLION: u64 = 1_000_000;

/// The client's side of a TLS handshake.
#[derive(Clone, Default)]
pub(super) struct Tls {
    pub(super) server_name: String,
    /// The names in its certificate.
    pub(super) identities: Vec<String>,
    /// Its `CommonTlsContext`.
    pub(super) context: Value,
}

/// A call between two proxies.
#[derive(Clone, Default)]
pub(super) struct ProxiedCall {
    pub(super) request: Request,
    pub(super) tls: Option<Tls>,
    /// An earlier proxy has read the request, and answers with a status if the call fails.
    pub(super) is_http: bool,
    pub(super) is_http2: bool,
    /// The shortest timeout of the earlier proxies, in seconds.
    pub(super) time_limit: Option<f64>,
}

/// Why a call does not go on. The texts are sentences.
pub(super) enum Stop {
    /// An RBAC filter does not allow it, or may not.
    Permission,
    /// The chain requires a certificate, and the client has none.
    NoCertificate,
    Answer {
        status: u16,
        location: Option<String>,
        reason: String,
    },
    /// An OPA policy does not allow it.
    Refused {
        status: Option<u16>,
        reason: String,
    },
    Closed(String),
    Unknown(String),
}

impl Stop {
    pub(super) fn answer(status: u16, reason: &str) -> Stop {
        Stop::Answer {
            status,
            location: None,
            reason: format!("{reason}, so the call gets status {status}."),
        }
    }

    fn redirect(status: u16, location: String) -> Stop {
        Stop::Answer {
            status,
            reason: format!("The proxy redirects the request to {location} with status {status}."),
            location: Some(location),
        }
    }

    fn unknown(what: &str) -> Stop {
        Stop::Unknown(format!(
            "{what} cannot be evaluated without a real request."
        ))
    }

    pub(super) fn too_large() -> Stop {
        Stop::Unknown("A part of the proxy's configuration is too large to read.".to_owned())
    }
}

/// A cluster to which a listener sends a share of the calls.
pub(super) struct Upstream {
    pub(super) cluster: String,
    pub(super) weight: u64,
    pub(super) request: Request,
    /// The tags that its endpoints must have.
    pub(super) subset: Value,
    /// The status of a request if the cluster does not exist.
    pub(super) status_if_missing: u16,
}

/// What is known of a call's way through a listener.
pub(super) struct Passage<'c> {
    pub(super) chain: &'c Value,
    /// The chain has an HTTP connection manager, which has received the request.
    pub(super) is_http: bool,
    pub(super) permission: Decision<'c>,
    /// What an OPA policy that lets the request pass adds to the reason.
    pub(super) remark: String,
    pub(super) route: Option<CallRoute>,
    /// Envoy's name of the route, that of its virtual host, and its position there.
    pub(super) place: (String, String, usize),
    /// What happens to a share of the calls.
    pub(super) faults: Vec<Stop>,
    /// The listener and its route configuration.
    pub(super) used: Vec<Name>,
}

fn is(config: &Value, message: &str) -> bool {
    config["@type"]
        .as_str()
        .is_some_and(|url| url.ends_with(message))
}

/// Keeps the chains that have the first of the `wanted` values that any has, or else those without
/// the field.
fn narrow(chains: &mut Vec<&Value>, field: &str, wanted: &[String]) {
    let has = |chain: &Value, value: &str| {
        let given = &chain["filterChainMatch"][field];
        given == value || given.items().iter().any(|item| item == value)
    };
    match wanted
        .iter()
        .find(|value| chains.iter().any(|chain| has(chain, value)))
    {
        Some(value) => chains.retain(|chain| has(chain, value)),
        None => chains.retain(|chain| chain["filterChainMatch"][field].is_null()),
    }
}

/// The filter chain of a connection.
fn select<'c>(listener: &'c Value, tls: Option<&Tls>) -> Result<&'c Value, Stop> {
    let mut chains: Vec<&Value> = listener["filterChains"].items().iter().collect();
    let tls = tls.filter(|_| {
        listener["listenerFilters"]
            .items()
            .iter()
            .any(|filter| is(&filter["typedConfig"], ".TlsInspector"))
    });
    let name = tls
        .map(|tls| tls.server_name.to_ascii_lowercase())
        .unwrap_or_default();
    let wildcards = name
        .match_indices('.')
        .map(|(at, _)| format!("*{}", &name[at..]));
    let criteria: [(&str, Vec<String>); 3] = [
        (
            "serverNames",
            tls.map(|tls| tls.server_name.clone())
                .into_iter()
                .chain([name.clone()])
                .chain(wildcards)
                .collect(),
        ),
        (
            "transportProtocol",
            vec![if tls.is_some() { "tls" } else { "raw_buffer" }.to_owned()],
        ),
        (
            "applicationProtocols",
            tls.iter()
                .flat_map(|tls| tls.context["alpnProtocols"].items().iter())
                .filter_map(text)
                .collect(),
        ),
    ];
    let mut fields = chains
        .iter()
        .flat_map(|chain| chain["filterChainMatch"].as_object())
        .flat_map(|fields| fields.keys());
    if let Some(field) =
        fields.find(|field| criteria.iter().all(|(known, _)| field.as_str() != *known))
    {
        return Err(Stop::unknown(&format!("The listener's match on {field}")));
    }
    criteria
        .iter()
        .for_each(|(field, wanted)| narrow(&mut chains, field, wanted));
    let none =
        || Stop::Closed("No filter chain of the listener matches the connection.".to_owned());
    chains
        .first()
        .copied()
        .or(listener.get("defaultFilterChain"))
        .ok_or_else(none)
}

/// The share of a `FractionalPercent`, from 0 to 1.
fn share(percentage: &Value) -> f64 {
    let denominator = match percentage["denominator"].as_str() {
        Some("MILLION") => 1e6,
        Some("TEN_THOUSAND") => 1e4,
        _ => 1e2,
    };
    percentage["numerator"].as_f64().unwrap_or_default() / denominator
}

impl<'c> Passage<'c> {
    /// Follows a call through a listener. `handshake` checks the TLS of the chosen chain against
    /// that of the client.
    pub(super) fn of(
        configuration: &Configuration,
        listener: &'c Value,
        proxied: &ProxiedCall,
        handshake: impl FnOnce(&Value) -> Result<(), Stop>,
    ) -> (Passage<'c>, Result<Vec<Upstream>, Stop>) {
        let mut passage = Passage {
            chain: &Value::Null,
            is_http: false,
            permission: Decision::OPEN,
            remark: String::new(),
            route: None,
            place: Default::default(),
            faults: Vec::new(),
            used: vec![(
                type_urls::LISTENER,
                text(&listener["name"]).unwrap_or_default(),
            )],
        };
        let upstreams = select(listener, proxied.tls.as_ref()).and_then(|chain| {
            passage.chain = chain;
            handshake(chain)?;
            passage.network_filters(configuration, proxied)
        });
        (passage, upstreams)
    }

    /// What the chain knows about the client. It sees a certificate only if it terminates TLS.
    pub(super) fn caller<'f>(&self, proxied: &'f ProxiedCall) -> Caller<'f> {
        let terminated = proxied
            .tls
            .as_ref()
            .filter(|_| self.chain.get("transportSocket").is_some());
        let server_name = Some(
            proxied
                .tls
                .as_ref()
                .map_or("", |tls| tls.server_name.as_str()),
        );
        Caller {
            identities: terminated
                .map(|tls| tls.identities.as_slice())
                .unwrap_or_default(),
            server_name,
            request: None,
        }
    }

    fn network_filters(
        &mut self,
        configuration: &Configuration,
        proxied: &ProxiedCall,
    ) -> Result<Vec<Upstream>, Stop> {
        let chain = self.chain;
        for filter in chain["filters"].items() {
            let config = &filter["typedConfig"];
            if is(config, ".HttpConnectionManager") {
                return self.manager(configuration, config, proxied);
            }
            if is(config, ".TcpProxy") {
                let retries = config["maxConnectAttempts"]
                    .as_u64()
                    .unwrap_or(1)
                    .saturating_sub(1);
                self.route = Some(CallRoute {
                    idle_timeout: text(&config["idleTimeout"]),
                    retries,
                    ..CallRoute::default()
                });
                let upstream = |(cluster, weight, _): (&str, u64, &Value)| Upstream {
                    cluster: cluster.to_owned(),
                    weight,
                    request: proxied.request.clone(),
                    subset: config["metadataMatch"]["filterMetadata"]["envoy.lb"].clone(),
                    status_if_missing: 503,
                };
                return Ok(route::clusters(config).map(upstream).collect());
            }
            let caller = self.caller(proxied);
            self.filter(filter, caller, proxied)?;
        }
        Err(Stop::Closed(
            "The listener has no backend, and closes the connection.".to_owned(),
        ))
    }

    /// A network filter or an HTTP filter that does not route.
    fn filter(
        &mut self,
        filter: &'c Value,
        caller: Caller<'_>,
        proxied: &ProxiedCall,
    ) -> Result<(), Stop> {
        let config = &filter["typedConfig"];
        let unknown = || Stop::unknown(&format!("The filter {}", filter["name"].text()));
        // A MeshAccessLog has a script that only tells the loggers the name of the route.
        let names_route = is(config, ".Lua")
            && config["defaultSourceCode"]["inlineString"]
                .as_str()
                .is_some_and(|code| code.contains("route_kri"));
        if is(config, ".rbac.v3.RBAC") {
            self.permission = self.permission.then(config, caller);
            if self.permission.verdict == Verdict::Allowed {
                Ok(())
            } else {
                Err(Stop::Permission)
            }
        } else if is(config, ".ExtensionWithMatcher") {
            for matcher in config["xdsMatcher"]["matcherList"]["matchers"].items() {
                let skips = is(&matcher["onMatch"]["action"]["typedConfig"], ".SkipFilter");
                // Without TLS, Envoy cannot evaluate a condition on the client's certificate, and
                // then runs the filter for everybody.
                if self.chain.get("transportSocket").is_none()
                    && matcher["predicate"].to_string().contains(".UriSanInput")
                {
                    break;
                }
                if predicate(&matcher["predicate"], caller)
                    .filter(|_| skips)
                    .ok_or_else(unknown)?
                {
                    return Ok(());
                }
            }
            self.filter(&config["extensionConfig"], caller, proxied)
        } else if is(config, ".HTTPFault") {
            let applies = caller.request.and_then(|request| {
                all(config["headers"]
                    .items()
                    .iter()
                    .map(|wanted| header(wanted, request)))
            });
            if applies.ok_or_else(unknown)? {
                self.fault(config, proxied)
            } else {
                Ok(())
            }
        } else if is(config, "http.ratelimit.v3.RateLimit") && config["failureModeDeny"] == true {
            Err(Stop::unknown(
                "Whether the rate limit service answers, without which the request is denied,",
            ))
        } else if names_route || HARMLESS.iter().any(|message| is(config, message)) {
            Ok(())
        } else {
            Err(unknown())
        }
    }

    fn fault(&mut self, config: &Value, proxied: &ProxiedCall) -> Result<(), Stop> {
        let delay = config["delay"]["fixedDelay"].as_str().and_then(seconds);
        let is_late = delay
            .zip(proxied.time_limit)
            .is_some_and(|(delay, limit)| delay >= limit);
        let status = config["abort"]["httpStatus"]
            .as_u64()
            .and_then(|status| u16::try_from(status).ok());
        for (part, status, what) in [
            (
                "delay",
                is_late.then_some(504),
                "delays beyond their timeout",
            ),
            ("abort", status, "aborts"),
        ] {
            let (Some(status), share) = (status, share(&config[part]["percentage"])) else {
                continue;
            };
            let stop = Stop::answer(
                status,
                &format!(
                    "An injected fault {what} {}% of the requests",
                    (share * 1e6).round() / 1e4
                ),
            );
            if share >= 1.0 {
                return Err(stop);
            }
            self.faults.extend((share > 0.0).then_some(stop));
        }
        Ok(())
    }

    /// A `FilterStateMatcher` on a value that the chain has taken from the handshake.
    fn has_state(&self, matcher: &Value, caller: Caller<'_>) -> Holds {
        let mut values = self.chain["filters"].items().iter().flat_map(|filter| {
            filter["typedConfig"]["onDownstreamTlsHandshake"]
                .items()
                .iter()
        });
        let format = &values.find(|value| value["objectKey"] == matcher["key"])?["formatString"]["textFormatSource"]
            ["inlineString"];
        let value = match format.as_str()? {
            "%DOWNSTREAM_PEER_URI_SAN%" => caller.identities.join(","),
            "%REQUESTED_SERVER_NAME%" => caller.server_name?.to_owned(),
            _ => return None,
        };
        if value.is_empty() || self.chain.get("transportSocket").is_none() {
            Some(false)
        } else {
            string(&matcher["stringMatch"], &value)
        }
    }

    /// The request as the filters of a connection manager receive it.
    fn received(&self, manager: &Value, proxied: &ProxiedCall) -> Result<Request, Stop> {
        let mut request = proxied.request.clone();
        if request.method == "CONNECT" {
            return Err(Stop::unknown("A CONNECT request"));
        }
        // Such headers can replace the timeout and the retries of the route, depending on the
        // address of the client.
        if let Some((name, _)) = proxied
            .request
            .headers
            .iter()
            .find(|(name, _)| name.to_ascii_lowercase().starts_with("x-envoy-"))
        {
            return Err(Stop::unknown(&format!("The header {name}")));
        }
        let ignored = manager["httpProtocolOptions"]["ignoreHttp11Upgrade"].items();
        let is_ignored = |offer: &str| {
            let mut matchers = ignored.iter();
            matchers.any(|matcher| string(matcher, offer.trim()) == Some(true))
        };
        if request
            .upgrade()
            .is_some_and(|offers| offers.split(',').all(is_ignored))
        {
            request
                .headers
                .retain(|(name, _)| !name.eq_ignore_ascii_case("upgrade"));
        }
        let on_underscores = &manager["commonHttpProtocolOptions"]["headersWithUnderscoresAction"];
        if on_underscores == "REJECT_REQUEST"
            && request.headers.iter().any(|(name, _)| name.contains('_'))
        {
            return Err(Stop::answer(400, "The name of a header has an underscore"));
        }
        request
            .headers
            .retain(|(name, _)| on_underscores != "DROP_HEADER" || !name.contains('_'));
        if manager["useRemoteAddress"] == true && manager["xffNumTrustedHops"].is_null()
            || request.header("x-forwarded-proto").is_none()
        {
            request.set(
                "x-forwarded-proto",
                if self.chain.get("transportSocket").is_some() {
                    "https"
                } else {
                    "http"
                },
            );
        }
        match path::normalized(manager, &request.path) {
            Normalized::Path(path) => Ok(Request { path, ..request }),
            Normalized::Redirect(path) => Err(Stop::redirect(307, path)),
            Normalized::Rejected => Err(Stop::answer(400, "Envoy rejects the path")),
        }
    }

    fn manager(
        &mut self,
        configuration: &Configuration,
        manager: &'c Value,
        proxied: &ProxiedCall,
    ) -> Result<Vec<Upstream>, Stop> {
        self.is_http = true;
        let name = text(&manager["rds"]["routeConfigName"]);
        self.used
            .extend(name.clone().map(|name| (type_urls::ROUTE, name)));
        let separate = name.and_then(|name| configuration.read(type_urls::ROUTE, &name));
        let routes = separate.as_deref().unwrap_or(&manager["routeConfig"]);
        if routes.is_null() {
            return Err(Stop::too_large());
        }
        let request = self.received(manager, proxied)?;
        let caller = Caller {
            request: Some(&request),
            ..self.caller(proxied)
        };
        let host = route::virtual_host(routes, &request).unwrap_or(&Value::Null);
        if host["requireTls"] == "ALL" && request.header("x-forwarded-proto") != Some("https") {
            return Err(Stop::redirect(
                301,
                format!(
                    "https://{}{}",
                    request.header("host").unwrap_or("HOST"),
                    request.path
                ),
            ));
        }
        let mut branches: Vec<Branch<'_>> = Vec::new();
        let mut taken = 0;
        for (at, candidate) in host["routes"].items().iter().enumerate() {
            let holds = route::matches(&candidate["match"], &request, &|matcher| {
                self.has_state(matcher, caller)
            });
            let unknown =
                || Stop::unknown(&format!("The route that matches {}", candidate["match"]));
            let threshold = threshold(candidate);
            if !holds.ok_or_else(unknown)? || threshold <= taken {
                continue;
            }
            if branches
                .iter()
                .all(|branch| branch.route["route"].is_null())
            {
                self.route = Some(route::describe(manager, host, candidate, &request));
                let earlier = host["routes"].items().iter().take(at);
                let copies = earlier.filter(|route| ikada_envoy::is_copy_for_methods(route));
                self.place = (
                    text(&candidate["name"]).unwrap_or_default(),
                    text(&host["name"]).unwrap_or_default(),
                    at - copies.count(),
                );
            }
            branches.push(Branch {
                route: candidate,
                millionths: threshold - taken,
            });
            taken = threshold;
            if taken == MILLION {
                break;
            }
        }
        if taken < MILLION {
            branches.push(Branch {
                route: &Value::Null,
                millionths: MILLION - taken,
            });
        }
        let chosen = branches.first().map_or(&Value::Null, |branch| branch.route);
        let is_accepted = |protocol: &str| {
            let mut all = chosen["route"]["upgradeConfigs"]
                .items()
                .iter()
                .chain(manager["upgradeConfigs"].items());
            all.find(|it| {
                text(&it["upgradeType"]).is_some_and(|it| it.eq_ignore_ascii_case(protocol))
            })
            .is_some_and(|it| it["enabled"] != false)
        };
        if let Some(protocol) = request
            .upgrade()
            .filter(|protocol| !chosen.is_null() && !is_accepted(protocol))
        {
            let setting = if chosen["route"]["upgradeConfigs"].is_null() {
                "Mesh's networking.webSockets"
            } else {
                "route's WebSocket filter"
            };
            return Err(Stop::answer(
                403,
                &format!("The proxy accepts no upgrade to {protocol} (see the {setting})"),
            ));
        }
        let mut edits = ikada_rego::Decision::default();
        for filter in manager["httpFilters"].items() {
            if opa::is_filter(&filter["typedConfig"]) {
                let passed = opa::decide(
                    configuration,
                    &filter["typedConfig"],
                    &request,
                    caller.identities.first(),
                    proxied.is_http2,
                )?;
                edits = passed.decision;
                self.remark = passed.remark;
            } else if is(&filter["typedConfig"], ".cors.v3.Cors") {
                let has = |name: &str| request.header(name).is_some_and(|value| !value.is_empty());
                let has_policy = chosen["typedPerFilterConfig"]
                    .get(filter["name"].text())
                    .is_some();
                if has_policy
                    && request.method == "OPTIONS"
                    && has("origin")
                    && has("access-control-request-method")
                {
                    return Err(Stop::answer(
                        200,
                        "The CORS filter of the route answers the preflight request",
                    ));
                }
            } else if is(&filter["typedConfig"], ".GrpcWeb") {
                if request
                    .header("content-type")
                    .is_some_and(|it| it.starts_with("application/grpc-web"))
                {
                    return Err(Stop::unknown("The translation of a gRPC-Web request"));
                }
            } else {
                self.filter(filter, caller, proxied)?;
            }
        }
        if !edits.query.is_empty() || !edits.query_to_remove.is_empty() {
            return Err(Stop::unknown(
                "The OPA policy allows the request, but its change of the query",
            ));
        }
        let mut request = request;
        edits
            .headers
            .iter()
            .for_each(|(name, value)| request.set(name, value));
        request.headers.retain(|(name, _)| {
            !edits
                .headers_to_remove
                .iter()
                .any(|removed| removed.eq_ignore_ascii_case(name))
        });
        self.divide(&branches, |route| upstreams(route, host, routes, &request))
    }

    /// Joins the upstreams of the routes that share a request. Each of several has one cluster.
    fn divide(
        &mut self,
        branches: &[Branch<'_>],
        upstreams_of: impl Fn(&Value) -> Result<Vec<Upstream>, Stop>,
    ) -> Result<Vec<Upstream>, Stop> {
        if let [only] = branches {
            return upstreams_of(only.route);
        }
        let percent = MILLION / 100;
        let are_percentages = branches
            .iter()
            .all(|one| one.millionths.is_multiple_of(percent));
        let unit = if are_percentages { percent } else { 1 };
        let mut all = Vec::new();
        let mut stops = Vec::new();
        for branch in branches {
            match upstreams_of(branch.route) {
                Ok(found) => all.extend(found.into_iter().map(|upstream| Upstream {
                    weight: branch.millionths / unit,
                    ..upstream
                })),
                Err(stop) => stops.push(stop),
            }
        }
        let last = stops.pop_if(|_| all.is_empty());
        self.faults.extend(stops);
        last.map_or(Ok(all), Err)
    }
}

/// A route that gets a share of the requests that match it.
struct Branch<'r> {
    route: &'r Value,
    millionths: u64,
}

/// The millionths of the matching requests that a route and the earlier ones take together.
fn threshold(route: &Value) -> u64 {
    let fraction = route["match"].get("runtimeFraction");
    fraction.map_or(MILLION, |fraction| {
        (share(&fraction["defaultValue"]).min(1.0) * 1e6).round() as u64
    })
}

/// Where the chosen route of a virtual host sends a request.
fn upstreams(
    chosen: &Value,
    host: &Value,
    routes: &Value,
    request: &Request,
) -> Result<Vec<Upstream>, Stop> {
    let unknown = || Stop::unknown("The rewrite of the route");
    if let Some(status) = chosen["directResponse"]["status"]
        .as_u64()
        .and_then(|status| u16::try_from(status).ok())
    {
        let body = chosen["directResponse"]["body"]["inlineString"]
            .text()
            .trim();
        let reason = format!("The proxy answers the request itself with status {status}. {body}")
            .trim_end()
            .to_owned();
        return Err(Stop::Answer {
            status,
            location: None,
            reason,
        });
    }
    if chosen.get("redirect").is_some() {
        return Err(
            route::redirect(chosen, request).map_or_else(unknown, |(status, location)| {
                Stop::redirect(status, location)
            }),
        );
    }
    let action = chosen
        .get("route")
        .ok_or_else(|| Stop::answer(404, "No route matches the request"))?;
    let upstreams = route::clusters(action).map(|(cluster, weight, entry)| {
        Ok(Upstream {
            cluster: cluster.to_owned(),
            weight,
            request: route::forwarded(chosen, [entry, chosen, host, routes], request)
                .ok_or_else(unknown)?,
            subset: Value::Null,
            status_if_missing: if action["clusterNotFoundResponseCode"] == "INTERNAL_SERVER_ERROR" {
                500
            } else {
                503
            },
        })
    });
    let upstreams: Vec<Upstream> = upstreams.collect::<Result<_, Stop>>()?;
    if upstreams.is_empty() {
        Err(Stop::unknown("The route's choice of a cluster"))
    } else {
        Ok(upstreams)
    }
}
