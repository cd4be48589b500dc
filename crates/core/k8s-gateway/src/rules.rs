//! The rules of an HTTPRoute or a GRPCRoute, as those of a MeshHTTPRoute.

#[cfg(test)]
mod tests;

use crate::{
    Id, Input, Type,
    backends::Port,
    matches,
    mesh_route::{Backend, Filter, RequestMirror, RequestRedirect, Rule, RuleConf, WebSocket},
    spec::{
        Malformed,
        route::{self, BackendRef, FilterType, HeaderModifier, Mirror, UrlRewrite},
    },
    status::Problem,
};
use ikada_model::kinds::mesh_http_route::GatewayApi;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::BTreeSet;

/// Why a rule is dropped.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("the filter {0} is not supported")]
    UnsupportedFilter(String),
    #[error("the filters RequestMirror, RequestRedirect and CORS must be equal on all backends")]
    BackendFilters,
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// The rules of a route for one parent, and what its status has to say about them.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) all: Vec<Rule>,
    /// The first reference that does not resolve. Its share of the requests gets 500.
    pub(crate) unresolved: Option<Problem>,
    /// The reason for each dropped rule. The requests of such a rule get 500, because a skipped
    /// filter might have protected the backend.
    pub(crate) dropped: Vec<String>,
    /// The Services and ports of all backends and mirrors that resolve.
    pub(crate) ports: BTreeSet<(Id, i32)>,
}

/// A route, and the place where its rules apply.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) input: Input<'a>,
    pub(crate) route: &'a Id,
    pub(crate) mesh: &'a str,
    pub(crate) is_gateway: bool,
    /// Whether the route configures the proxies of other namespaces.
    pub(crate) is_for_others: bool,
}

/// Returns `None` if the modifier would change nothing.
fn header_modifier(given: &HeaderModifier) -> Option<HeaderModifier> {
    let mut modifier = given.clone();
    for header in modifier.set.iter_mut().chain(&mut modifier.add) {
        header.name.make_ascii_lowercase();
        // Envoy would read a percent sign as the start of a command, such as one that shows its
        // environment.
        header.value = header.value.replace('%', "%%");
    }
    for name in &mut modifier.remove {
        name.make_ascii_lowercase();
    }
    (modifier != HeaderModifier::default()).then_some(modifier)
}

fn mirrored_percentage(mirror: &Mirror) -> Option<IntOrString> {
    if let Some(percent) = mirror.percent {
        return Some(IntOrString::Int(percent));
    }
    let numerator = f64::from(mirror.fraction.numerator?);
    let denominator = f64::from(mirror.fraction.denominator.unwrap_or(100).max(1));
    let percent = 100.0 * numerator / denominator;
    Some(IntOrString::String(format!("{percent:.4}")))
}

/// Ranks a consumer's route before a producer's, then the oldest first, and then by name.
fn gateway_api(scope: Scope<'_>) -> GatewayApi {
    let route = scope.route;
    let object = scope.input.objects.get(route);
    let created = object.map_or("", |object| object.metadata.creation_timestamp.as_str());
    let role = match (scope.is_gateway, scope.is_for_others) {
        (true, _) => "",
        (false, false) => "consumer ",
        (false, true) => "producer ",
    };
    GatewayApi {
        rank: Some(format!(
            "{role}{created} {}/{}",
            route.namespace, route.name
        )),
        reject_unmatched: (!scope.is_gateway).then_some(true),
        http2: (route.of == Type::GrpcRoute).then_some(true),
    }
}

/// Checks that the proxy can send the route's requests to a port.
fn check_protocol(scope: Scope<'_>, port: &Port<'_>) -> Result<(), Problem> {
    let is_grpc = scope.route.of == Type::GrpcRoute;
    let has_protocol = port.protocol() != "tcp";
    let is_usable = if is_grpc {
        port.is_http2() || !has_protocol
    } else {
        // A sidecar would send HTTP/2 to the application of a port without a protocol.
        scope.is_gateway || has_protocol
    };
    if is_usable {
        return Ok(());
    }
    let advice = if is_grpc {
        "a backend of a GRPCRoute needs the appProtocol grpc, http2 or kubernetes.io/h2c"
    } else {
        "a backend of a route on a Service needs an appProtocol, such as http"
    };
    Err(Problem::new("UnsupportedProtocol", advice))
}

/// Takes the filters that only a whole rule can have from the backends.
fn take_common_filters(backends: &mut [Backend]) -> Result<Vec<Filter>, RuleError> {
    let mut common = None;
    for backend in backends {
        let own = backend
            .filters
            .extract_if(.., |filter| !filter.fits_backend());
        let own: Vec<Filter> = own.collect();
        if *common.get_or_insert_with(|| own.clone()) != own {
            return Err(RuleError::BackendFilters);
        }
    }
    Ok(common.unwrap_or_default())
}

impl Rules {
    pub(crate) fn of(scope: Scope<'_>, given: &[route::Rule]) -> Rules {
        let mut rules = Rules::default();
        for (i, rule) in given.iter().enumerate() {
            let conf = rules.conf(scope, rule).unwrap_or_else(|error| {
                let name = rule.name.as_ref().map(|name| format!(" ({name})"));
                let name = name.unwrap_or_default();
                rules.dropped.push(format!("rules[{i}]{name}: {error}"));
                RuleConf {
                    backend_refs: vec![Backend::unresolved()],
                    gateway_api: gateway_api(scope),
                    ..RuleConf::default()
                }
            });
            rules.all.push(Rule {
                matches: matches::translate(scope.route.of, &rule.matches),
                default: conf,
            });
        }
        rules
    }

    fn port<'a>(&mut self, scope: Scope<'a>, reference: &BackendRef) -> Option<Port<'a>> {
        let needs_grant = scope.is_gateway || scope.is_for_others;
        let port = Port::resolve(scope.input, scope.route, needs_grant, reference)
            .and_then(|port| check_protocol(scope, &port).map(|()| port));
        if let Ok(port) = &port {
            let service = reference.target.id(Type::Service, scope.route);
            self.ports.insert((service, port.number()));
        }
        port.map_err(|problem| self.unresolved = self.unresolved.take().or(Some(problem)))
            .ok()
    }

    /// The filter of a MeshHTTPRoute, or `None` if it would do nothing.
    fn filter(
        &mut self,
        scope: Scope<'_>,
        given: &route::Filter,
    ) -> Result<Option<Filter>, RuleError> {
        Ok(match &given.kind {
            FilterType::RequestHeaderModifier => header_modifier(&given.request_header_modifier)
                .map(|modifier| Filter::RequestHeaderModifier {
                    request_header_modifier: modifier,
                }),
            FilterType::ResponseHeaderModifier => header_modifier(&given.response_header_modifier)
                .map(|modifier| Filter::ResponseHeaderModifier {
                    response_header_modifier: modifier,
                }),
            FilterType::UrlRewrite if given.url_rewrite == UrlRewrite::default() => None,
            FilterType::UrlRewrite => Some(Filter::UrlRewrite {
                url_rewrite: given.url_rewrite.clone(),
            }),
            FilterType::RequestRedirect => Some(Filter::RequestRedirect {
                request_redirect: RequestRedirect {
                    redirect: given.request_redirect.clone(),
                    keep_query: true,
                },
            }),
            FilterType::RequestMirror => {
                let port = self.port(scope, &given.request_mirror.backend_ref);
                port.map(|port| Filter::RequestMirror {
                    request_mirror: RequestMirror {
                        backend_ref: port.backend(scope.input, scope.mesh),
                        percentage: mirrored_percentage(&given.request_mirror),
                    },
                })
            }
            FilterType::Cors if !scope.is_gateway => {
                return Err(RuleError::UnsupportedFilter("CORS".to_owned()));
            }
            FilterType::Cors if given.cors.allow_origins.is_empty() => None,
            FilterType::Cors => Some(Filter::Cors {
                cors: given.cors.clone(),
            }),
            FilterType::Unknown(name) => return Err(RuleError::UnsupportedFilter(name.clone())),
        })
    }

    fn conf(&mut self, scope: Scope<'_>, rule: &route::Rule) -> Result<RuleConf, RuleError> {
        let mut filters = Vec::new();
        for filter in rule.filters.get()? {
            filters.extend(self.filter(scope, filter)?);
        }
        let references = rule.backend_refs.get()?;
        let mut backend_refs = Vec::new();
        let mut has_web_sockets = false;
        for reference in references {
            let mut backend = match self.port(scope, reference) {
                Some(port) => {
                    has_web_sockets |= port.protocol() == "kubernetes.io/ws";
                    port.backend(scope.input, scope.mesh)
                }
                None => Backend::unresolved(),
            };
            backend.weight = reference.weight.or(Some(1));
            for filter in &reference.filters {
                backend.filters.extend(self.filter(scope, filter)?);
            }
            backend_refs.push(backend);
        }
        // A MeshHTTPRoute would share the requests equally if every weight were 0.
        if backend_refs.iter().all(|backend| backend.weight == Some(0)) {
            backend_refs.clear();
        }
        filters.extend(take_common_filters(&mut backend_refs)?);
        if has_web_sockets && scope.is_gateway {
            filters.push(Filter::WebSocket {
                web_socket: WebSocket { enabled: true },
            });
        }
        // On a Service, a rule without backends keeps the Service as its backend.
        let needs_backend = scope.is_gateway || !references.is_empty();
        let redirects = filters
            .iter()
            .any(|filter| matches!(filter, Filter::RequestRedirect { .. }));
        if backend_refs.is_empty() && needs_backend && !redirects {
            backend_refs.push(Backend::unresolved());
        }
        Ok(RuleConf {
            filters,
            backend_refs,
            timeouts: rule.timeouts.clone(),
            retry: rule.retry.clone(),
            gateway_api: gateway_api(scope),
        })
    }
}
