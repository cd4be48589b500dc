//! What one listener does with a call: the choice of a filter chain, its filters, and its route.
//!
//! Filters and matchers are evaluated only if the reader knows them. Any other makes the result
//! unknown, so that one which the generators gain later cannot make an answer false.

use super::{journey::PathProxy, opa};
use crate::{
    matchers::{Holds, Request, all, header},
    path::{self, Normalized},
    rbac::{Caller, Decision},
    reader::{
        CallInput, ChainView, FaultFilter, FilterConfig, FilterView, HttpManager, ListenerView,
        MetadataTags, TextMatcher, TlsSettings, action_of, direct_body, is_copy_for_methods,
        match_of, narrow_by_source, share_of, targets_of, to_json,
    },
    route::{self, ChosenRoute, seconds},
    site::ResourceName,
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::http_protocol_options::HeadersWithUnderscoresAction,
        listener::v3::FilterChainMatch,
        route::v3::{
            Route, RouteConfiguration, route::Action, route_action::ClusterNotFoundResponseCode,
            virtual_host::TlsRequirementType,
        },
    },
    r#type::matcher::v3::{FilterStateMatcher, filter_state_matcher},
};
use ikada_api_types::explain::{CallRoute, Verdict};
use ikada_envoy::type_urls;
use std::net::IpAddr;

/// The shares of the routes that divide a request add up to this number.
const MILLION: u64 = 1_000_000;

/// The client's side of a TLS handshake.
#[derive(Clone, Default)]
pub(super) struct ClientTls {
    pub(super) settings: TlsSettings,
    /// The names in its certificate.
    pub(super) identities: Vec<String>,
}

/// A call between two proxies.
#[derive(Clone, Default)]
pub(super) struct ProxiedCall {
    pub(super) request: Request,
    pub(super) tls: Option<ClientTls>,
    /// It goes to an address for which the client has no listener.
    pub(super) is_passthrough: bool,
    /// An earlier proxy has read the request, and answers with a status if the call fails.
    pub(super) is_http: bool,
    pub(super) is_http2: bool,
    /// The shortest timeout of the earlier proxies, in seconds.
    pub(super) time_limit: Option<f64>,
}

/// Why a call does not go on. The texts are sentences.
pub(super) enum CallStop {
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

impl CallStop {
    pub(super) fn answer(status: u16, reason: &str) -> CallStop {
        CallStop::Answer {
            status,
            location: None,
            reason: format!("{reason}, so the call gets status {status}."),
        }
    }

    fn redirect(status: u16, location: String) -> CallStop {
        CallStop::Answer {
            status,
            reason: format!("The proxy redirects the request to {location} with status {status}."),
            location: Some(location),
        }
    }

    fn unknown(what: &str) -> CallStop {
        CallStop::Unknown(format!(
            "{what} cannot be evaluated without a real request."
        ))
    }

    pub(super) fn too_large() -> CallStop {
        CallStop::Unknown("A part of the proxy's configuration is too large to read.".to_owned())
    }
}

/// A cluster to which a listener sends a share of the calls.
pub(super) struct UpstreamCluster {
    pub(super) cluster: String,
    pub(super) weight: u64,
    pub(super) request: Request,
    /// The tags that its endpoints must have.
    pub(super) subset: MetadataTags,
    /// The status of a request if the cluster does not exist.
    pub(super) status_if_missing: u16,
}

/// Envoy's names of a route and of its virtual host, and its position there.
#[derive(Default)]
pub(super) struct RoutePlace {
    pub(super) name: String,
    pub(super) host: String,
    pub(super) position: usize,
}

/// What is known of a call's path through a listener.
pub(super) struct ListenerMatch<'c> {
    pub(super) chain: Option<&'c ChainView>,
    /// The chain has an HTTP connection manager, which has received the request.
    pub(super) is_http: bool,
    pub(super) permission: Decision<'c>,
    /// What an OPA policy that lets the request pass adds to the reason.
    pub(super) remark: String,
    pub(super) route: Option<CallRoute>,
    pub(super) place: RoutePlace,
    /// What happens to a share of the calls.
    pub(super) faults: Vec<CallStop>,
    /// The listener and its route configuration.
    pub(super) used: Vec<ResourceName>,
}

/// Keeps the chains that have the first of the `wanted` values that any has, or else those without
/// the field.
fn narrow(
    chains: &mut Vec<&ChainView>,
    wanted: &[String],
    field: fn(&FilterChainMatch) -> &[String],
) {
    let has = |chain: &ChainView, value: &String| field(&chain.matcher).contains(value);
    match wanted
        .iter()
        .find(|value| chains.iter().any(|chain| has(chain, value)))
    {
        Some(value) => chains.retain(|chain| has(chain, value)),
        None => chains.retain(|chain| field(&chain.matcher).iter().all(String::is_empty)),
    }
}

/// The filter chain of a connection.
fn select<'c>(
    listener: &'c ListenerView,
    tls: Option<&ClientTls>,
    source: Option<IpAddr>,
) -> Result<&'c ChainView, CallStop> {
    if let Some(field) = listener.chains.iter().find_map(ChainView::other_match) {
        return Err(CallStop::unknown(&format!(
            "The listener's match on {field}"
        )));
    }

    let mut names = Vec::new();
    let mut transport = "raw_buffer";
    let mut protocols: &[String] = &[];
    if let Some(ClientTls { settings, .. }) = tls
        && listener.inspects_tls
    {
        let name = settings.server_name.to_ascii_lowercase();
        let wildcards = name
            .match_indices('.')
            .map(|(at, _)| format!("*{}", &name[at..]));
        names.extend([settings.server_name.clone(), name.clone()]);
        names.extend(wildcards);
        transport = "tls";
        protocols = &settings.alpn_protocols;
    }

    let mut chains = Vec::from_iter(&listener.chains);
    narrow(&mut chains, &names, |it| &it.server_names);
    narrow(&mut chains, &[transport.to_owned()], |it| {
        std::slice::from_ref(&it.transport_protocol)
    });
    narrow(&mut chains, protocols, |it| &it.application_protocols);
    narrow_by_source(&mut chains, source);

    let chosen = chains.first().copied().or(listener.default_chain.as_ref());
    chosen.ok_or_else(|| {
        CallStop::Closed("No filter chain of the listener matches the connection.".to_owned())
    })
}

impl<'c> ListenerMatch<'c> {
    /// Follows a call through a listener of the proxy `hop`.
    pub(super) fn of(
        hop: &PathProxy<'_>,
        listener: &'c ListenerView,
        proxied: &ProxiedCall,
    ) -> (ListenerMatch<'c>, Result<Vec<UpstreamCluster>, CallStop>) {
        let mut entered = ListenerMatch {
            chain: None,
            is_http: false,
            permission: Decision::OPEN,
            remark: String::new(),
            route: None,
            place: RoutePlace::default(),
            faults: Vec::new(),
            used: vec![(type_urls::LISTENER, listener.name.clone())],
        };

        // A strict inbound closes plain text whether or not its chain matches only TLS.
        let source = hop.source.address();
        let is_strict = hop.inbound.is_some() && listener.plain_chain_from(source).is_none();
        let chain = match listener.tls_chain() {
            Some(chain) if is_strict && proxied.tls.is_none() => Ok(chain),
            _ => select(listener, proxied.tls.as_ref(), source),
        };

        let upstreams = chain.and_then(|chain| {
            entered.chain = Some(chain);
            hop.handshake(chain, proxied)?;
            entered.run_network_filters(hop, chain, proxied)
        });
        (entered, upstreams)
    }

    pub(super) fn terminates_tls(&self) -> bool {
        self.chain.is_some_and(|chain| chain.tls.is_some())
    }

    /// What the chain knows about the client. It sees a certificate only if it terminates TLS.
    pub(super) fn caller<'f>(&self, proxied: &'f ProxiedCall) -> Caller<'f> {
        let tls = proxied.tls.as_ref();
        Caller {
            identities: match tls {
                Some(tls) if self.terminates_tls() => &tls.identities,
                _ => &[],
            },
            server_name: Some(tls.map_or("", |tls| &tls.settings.server_name)),
            request: None,
        }
    }

    fn run_network_filters(
        &mut self,
        hop: &PathProxy<'_>,
        chain: &'c ChainView,
        proxied: &ProxiedCall,
    ) -> Result<Vec<UpstreamCluster>, CallStop> {
        for filter in &chain.filters {
            match &filter.config {
                FilterConfig::Http(manager) => return self.run_manager(hop, manager, proxied),
                FilterConfig::Tcp(proxy) => {
                    self.route = Some(CallRoute {
                        idle_timeout: proxy.idle_timeout.clone(),
                        retries: proxy.retries.into(),
                        ..CallRoute::default()
                    });

                    let used = proxy.clusters.iter().filter(|(_, weight)| *weight > 0);
                    let upstreams = used.map(|(cluster, weight)| UpstreamCluster {
                        cluster: cluster.clone(),
                        weight: u64::from(*weight),
                        request: proxied.request.clone(),
                        subset: proxy.subset.clone(),
                        status_if_missing: 503,
                    });
                    return Ok(upstreams.collect());
                }
                _ => self.run_filter(filter, self.caller(proxied), proxied)?,
            }
        }
        Err(CallStop::Closed(
            "The listener has no backend, and closes the connection.".to_owned(),
        ))
    }

    /// Runs a network filter or an HTTP filter that does not depend on the route.
    fn run_filter(
        &mut self,
        filter: &'c FilterView,
        caller: Caller<'_>,
        proxied: &ProxiedCall,
    ) -> Result<(), CallStop> {
        let unknown = || CallStop::unknown(&format!("The filter {}", filter.name));

        match &filter.config {
            FilterConfig::Rbac(rbac) => {
                if let Some(rules) = &rbac.rules {
                    self.permission = self.permission.then(rules, caller);
                }
                if self.permission.verdict != Verdict::Allowed {
                    return Err(CallStop::Permission);
                }
            }
            FilterConfig::Conditional(conditional) => {
                for condition in &conditional.skipped_if {
                    // Without TLS, Envoy cannot evaluate a condition on the client's certificate,
                    // and then runs the filter for everybody.
                    if !self.terminates_tls() && !condition.client_names().is_empty() {
                        break;
                    }
                    if caller.meets(condition).ok_or_else(unknown)? {
                        return Ok(());
                    }
                }
                self.run_filter(&conditional.filter, caller, proxied)?;
            }
            FilterConfig::Fault(fault) => {
                let request = caller.request.ok_or_else(unknown)?;
                if all(fault.headers.iter().map(|it| header(it, request))).ok_or_else(unknown)? {
                    self.inject_fault(fault, proxied)?;
                }
            }
            FilterConfig::GlobalRateLimit(limit) if limit.denies_on_failure => {
                return Err(CallStop::unknown(
                    "Whether the rate limit service answers, without which the request is denied,",
                ));
            }
            // A rate limit lets every call pass until the load exceeds it.
            FilterConfig::GlobalRateLimit(_)
            | FilterConfig::HttpLocalRateLimit
            | FilterConfig::TcpLocalRateLimit
            | FilterConfig::HandshakeState(_)
            | FilterConfig::OwnMetadata
            | FilterConfig::Harmless => {}
            _ => return Err(unknown()),
        }
        Ok(())
    }

    fn inject_fault(&mut self, fault: &FaultFilter, proxied: &ProxiedCall) -> Result<(), CallStop> {
        let delay = fault.delay.as_deref().and_then(seconds);
        let is_late = delay
            .zip(proxied.time_limit)
            .is_some_and(|(delay, limit)| delay >= limit);

        for (status, share, what) in [
            (
                is_late.then_some(504),
                fault.delayed_share,
                "delays beyond their timeout",
            ),
            (fault.abort_status, fault.aborted_share, "aborts"),
        ] {
            let Some(status) = status else { continue };
            let stop = CallStop::answer(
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
    fn has_state(&self, matcher: &FilterStateMatcher, caller: Caller<'_>) -> Holds {
        let (_, input) = self.chain?.enabled_filters().find_map(|it| match it {
            FilterConfig::HandshakeState(all) => all.iter().find(|(key, _)| *key == matcher.key),
            _ => None,
        })?;
        if !self.terminates_tls()
            || *input == CallInput::ServerName && caller.server_name?.is_empty()
        {
            return Some(false);
        }

        match matcher.matcher.as_ref()? {
            filter_state_matcher::Matcher::StringMatch(wanted) => {
                caller.has(input, &TextMatcher::read(wanted))
            }
            _ => None,
        }
    }

    /// The request as the filters of a connection manager receive it.
    fn received(&self, manager: &HttpManager, proxied: &ProxiedCall) -> Result<Request, CallStop> {
        let mut request = proxied.request.clone();
        if request.method == "CONNECT" {
            return Err(CallStop::unknown("A CONNECT request"));
        }
        // Such headers can replace the timeout and the retries of the route, depending on the
        // address of the client.
        if let Some((name, _)) = proxied
            .request
            .headers
            .iter()
            .find(|(name, _)| name.to_ascii_lowercase().starts_with("x-envoy-"))
        {
            return Err(CallStop::unknown(&format!("The header {name}")));
        }

        let is_ignored = |offer: &str| {
            let mut matchers = manager.ignored_upgrades.iter();
            matchers.any(|matcher| matcher.matches(offer.trim()) == Some(true))
        };
        if request
            .upgrade()
            .is_some_and(|offers| offers.split(',').all(is_ignored))
        {
            request.remove("upgrade");
        }

        let has_underscore = request.headers.iter().any(|(name, _)| name.contains('_'));
        match manager.on_underscores {
            HeadersWithUnderscoresAction::RejectRequest if has_underscore => {
                return Err(CallStop::answer(
                    400,
                    "The name of a header has an underscore",
                ));
            }
            HeadersWithUnderscoresAction::DropHeader => {
                request.headers.retain(|(name, _)| !name.contains('_'))
            }
            _ => {}
        }

        if manager.replaces_scheme || request.header("x-forwarded-proto").is_none() {
            let scheme = if self.terminates_tls() {
                "https"
            } else {
                "http"
            };
            request.set("x-forwarded-proto", scheme);
        }

        match path::normalized(manager.paths, &request.path) {
            Normalized::Path(path) => Ok(Request { path, ..request }),
            Normalized::Redirect(path) => Err(CallStop::redirect(307, path)),
            Normalized::Rejected => Err(CallStop::answer(400, "Envoy rejects the path")),
        }
    }

    fn run_manager(
        &mut self,
        hop: &PathProxy<'_>,
        manager: &'c HttpManager,
        proxied: &ProxiedCall,
    ) -> Result<Vec<UpstreamCluster>, CallStop> {
        self.is_http = true;
        if let Some(name) = &manager.rds_name {
            self.used.push((type_urls::ROUTE, name.clone()));
        }
        let table = hop
            .config
            .routes(manager)
            .map_err(|_| CallStop::too_large())?;
        let request = self.received(manager, proxied)?;

        let mut branches = self.match_routes(manager, table, &request, proxied)?;
        let unmatched = MILLION - branches.iter().map(|it| it.millionths).sum::<u64>();
        if unmatched > 0 {
            branches.push(RouteShare {
                route: None,
                millionths: unmatched,
            });
        }

        let first = branches.first().and_then(|it| Some(it.route?.route));
        if let Some((route, protocol)) = first.zip(request.upgrade()) {
            check_upgrade(manager, route, protocol)?;
        }

        let request = self.run_http_filters(hop, manager, first, request, proxied)?;
        self.divide(&branches, &request)
    }

    /// The routes that share a request. It notes the first that passes the request on.
    fn match_routes<'r>(
        &mut self,
        manager: &HttpManager,
        table: &'r RouteConfiguration,
        request: &Request,
        proxied: &ProxiedCall,
    ) -> Result<Vec<RouteShare<'r>>, CallStop> {
        let Some(host) = route::virtual_host(table, request) else {
            return Ok(Vec::new());
        };
        if host.require_tls() == TlsRequirementType::All
            && request.header("x-forwarded-proto") != Some("https")
        {
            let name = request.header("host").unwrap_or("HOST");
            let location = format!("https://{name}{}", request.path);
            return Err(CallStop::redirect(301, location));
        }

        let caller = self.caller(proxied);
        let mut branches = Vec::new();
        let mut taken = 0;
        let mut is_forwarded = false;
        for (at, route) in host.routes.iter().enumerate() {
            let matcher = match_of(route);
            let holds = route::matches(matcher, request, &|it| self.has_state(it, caller))
                .ok_or_else(|| {
                    CallStop::unknown(&format!("The route that matches {}", to_json(matcher)))
                })?;
            let threshold = threshold(route);
            if !holds || threshold <= taken {
                continue;
            }

            if !is_forwarded {
                let earlier = host.routes[..at].iter();
                self.route = Some(route::describe(manager, host, route, request));
                self.place = RoutePlace {
                    name: route.name.clone(),
                    host: host.name.clone(),
                    position: earlier.filter(|it| !is_copy_for_methods(it)).count(),
                };
                is_forwarded = action_of(route).is_some();
            }

            branches.push(RouteShare {
                route: Some(ChosenRoute { table, host, route }),
                millionths: threshold - taken,
            });
            taken = threshold;
            if taken == MILLION {
                break;
            }
        }
        Ok(branches)
    }

    /// Returns the request as the router gets it.
    fn run_http_filters(
        &mut self,
        hop: &PathProxy<'_>,
        manager: &'c HttpManager,
        route: Option<&Route>,
        mut request: Request,
        proxied: &ProxiedCall,
    ) -> Result<Request, CallStop> {
        let caller = Caller {
            request: Some(&request),
            ..self.caller(proxied)
        };
        let mut edits = ikada_rego::Decision::default();

        for filter in &manager.filters {
            match &filter.config {
                FilterConfig::Rbac(_) if self.chain.is_some_and(|it| hop.skips_permissions(it)) => {
                }
                FilterConfig::Opa(settings) => {
                    let client = caller.identities.first();
                    let passed = opa::decide(hop, settings, &request, client, proxied.is_http2)?;
                    edits = passed.decision;
                    self.remark = passed.remark;
                }
                FilterConfig::Cors => {
                    if route.is_some_and(|it| it.typed_per_filter_config.contains_key(&filter.name))
                        && is_preflight(&request)
                    {
                        let reason = "The CORS filter of the route answers the preflight request";
                        return Err(CallStop::answer(200, reason));
                    }
                }
                FilterConfig::GrpcWeb => {
                    let content_type = request.header("content-type").unwrap_or_default();
                    if content_type.starts_with("application/grpc-web") {
                        return Err(CallStop::unknown("The translation of a gRPC-Web request"));
                    }
                }
                _ => self.run_filter(filter, caller, proxied)?,
            }
        }

        if !edits.query.is_empty() || !edits.query_to_remove.is_empty() {
            return Err(CallStop::unknown(
                "The OPA policy allows the request, but its change of the query",
            ));
        }
        for (name, value) in &edits.headers {
            request.set(name, value);
        }
        for name in &edits.headers_to_remove {
            request.remove(name);
        }
        Ok(request)
    }

    /// Joins the upstreams of the routes that share a request. Each of several has one cluster.
    fn divide(
        &mut self,
        branches: &[RouteShare<'_>],
        request: &Request,
    ) -> Result<Vec<UpstreamCluster>, CallStop> {
        if let [only] = branches {
            return upstreams(only.route, request);
        }

        let percent = MILLION / 100;
        let are_percentages = branches
            .iter()
            .all(|one| one.millionths.is_multiple_of(percent));
        let unit = if are_percentages { percent } else { 1 };
        let mut all = Vec::new();
        let mut stops = Vec::new();
        for branch in branches {
            match upstreams(branch.route, request) {
                Ok(found) => all.extend(found.into_iter().map(|upstream| UpstreamCluster {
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
struct RouteShare<'r> {
    /// It is `None` for the requests that no route takes.
    route: Option<ChosenRoute<'r>>,
    millionths: u64,
}

/// The millionths of the matching requests that a route and the earlier ones take together.
fn threshold(route: &Route) -> u64 {
    let fraction = match_of(route).runtime_fraction.as_ref();
    fraction.map_or(MILLION, |it| {
        (share_of(it.default_value).min(1.0) * 1e6).round() as u64
    })
}

fn is_preflight(request: &Request) -> bool {
    let has = |name: &str| request.header(name).is_some_and(|value| !value.is_empty());
    request.method == "OPTIONS" && has("origin") && has("access-control-request-method")
}

/// A route's setting for a protocol comes before that of its connection manager.
fn check_upgrade(manager: &HttpManager, route: &Route, protocol: &str) -> Result<(), CallStop> {
    let of_route = action_of(route).map_or(&[][..], |it| &it.upgrade_configs);
    let of_manager = manager
        .upgrades
        .iter()
        .map(|it| (&it.upgrade_type, it.enabled));
    let is_accepted = of_route
        .iter()
        .map(|it| (&it.upgrade_type, it.enabled))
        .chain(of_manager)
        .find(|(name, _)| name.eq_ignore_ascii_case(protocol))
        .is_some_and(|(_, enabled)| enabled.is_none_or(|it| it.value));
    if is_accepted {
        return Ok(());
    }

    let setting = if of_route.is_empty() {
        "Mesh's networking.webSockets"
    } else {
        "route's WebSocket filter"
    };
    let reason = format!("The proxy accepts no upgrade to {protocol} (see the {setting})");
    Err(CallStop::answer(403, &reason))
}

/// Where a route sends a request.
fn upstreams(
    chosen: Option<ChosenRoute<'_>>,
    request: &Request,
) -> Result<Vec<UpstreamCluster>, CallStop> {
    let chosen = chosen.ok_or_else(|| CallStop::answer(404, "No route matches the request"))?;
    let unknown = || CallStop::unknown("The rewrite of the route");

    let action = match &chosen.route.action {
        Some(Action::Route(action)) => action,
        Some(Action::Redirect(redirect)) => {
            let (status, location) =
                route::redirect(chosen.route, redirect, request).ok_or_else(unknown)?;
            return Err(CallStop::redirect(status, location));
        }
        Some(Action::DirectResponse(response)) => {
            let status = u16::try_from(response.status).unwrap_or(u16::MAX);
            let body = direct_body(chosen.route).unwrap_or_default().trim();
            let reason =
                format!("The proxy answers the request itself with status {status}. {body}");
            return Err(CallStop::Answer {
                status,
                location: None,
                reason: reason.trim_end().to_owned(),
            });
        }
        _ => return Err(CallStop::unknown("The action of the route")),
    };

    let mut upstreams = Vec::new();
    for target in targets_of(chosen.route).iter().filter(|it| it.weight > 0) {
        upstreams.push(UpstreamCluster {
            cluster: target.cluster.to_owned(),
            weight: target.weight.into(),
            request: route::forwarded(chosen, action, target.entry, request).ok_or_else(unknown)?,
            subset: MetadataTags::new(),
            status_if_missing: match action.cluster_not_found_response_code() {
                ClusterNotFoundResponseCode::NotFound => 404,
                ClusterNotFoundResponseCode::InternalServerError => 500,
                _ => 503,
            },
        });
    }
    if upstreams.is_empty() {
        return Err(CallStop::unknown("The route's choice of a cluster"));
    }
    Ok(upstreams)
}
