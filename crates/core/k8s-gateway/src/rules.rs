//! The rules of an HTTPRoute or a GRPCRoute, as those of a MeshHTTPRoute.

use crate::{
    Id, Input, Type,
    backends::Port,
    matches::{self, without_trailing_slash},
    mesh_route::{Backend, Filter, RequestMirror, RequestRedirect, Rule, RuleConf, WebSocket},
    spec::{
        Malformed,
        route::{
            self, BackendRef, FilterType, HeaderModifier, MatchType, Mirror, PathModifier,
            PathModifierType, UrlRewrite,
        },
    },
    status::Problem,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::BTreeSet;

/// Why a rule is dropped.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("the filter {0} is not supported")]
    UnsupportedFilter(String),
    #[error("filters of a backend are not supported")]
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
    pub(crate) ignored: BTreeSet<&'static str>,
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

/// A second rule for the path that equals the prefix, if the rule rewrites both that prefix and the
/// host. A gateway would keep the host there.
fn for_whole_prefix(rule: &Rule) -> Option<Rule> {
    let mut exact = rule.clone();
    let path = exact.default.filters.iter_mut().find_map(|filter| {
        let Filter::UrlRewrite { url_rewrite } = filter else {
            return None;
        };
        let path = url_rewrite.path.as_mut()?;
        let replaces_prefix = path.kind == Some(PathModifierType::ReplacePrefixMatch);
        (replaces_prefix && url_rewrite.hostname.is_some()).then_some(path)
    })?;
    let prefix = path.replace_prefix_match.as_deref().unwrap_or_default();
    *path = PathModifier {
        kind: Some(PathModifierType::ReplaceFullPath),
        replace_full_path: Some(without_trailing_slash(prefix)),
        ..PathModifier::default()
    };
    for matcher in &mut exact.matches {
        matcher.path.kind = MatchType::Exact;
    }
    Some(exact)
}

impl Rules {
    pub(crate) fn of(scope: Scope<'_>, given: &[route::Rule]) -> Rules {
        let mut rules = Rules::default();
        for (i, rule) in given.iter().enumerate() {
            rules.ignored.extend(rule.ignored_fields());
            let conf = rules.conf(scope, rule).unwrap_or_else(|error| {
                rules.dropped.push(format!("rules[{i}]: {error}"));
                RuleConf {
                    filters: Vec::new(),
                    backend_refs: vec![Backend::unresolved()],
                }
            });
            let rule = Rule {
                matches: matches::translate(scope.route.of, &rule.matches),
                default: conf,
            };
            let of_prefix = for_whole_prefix(&rule).filter(|_| scope.is_gateway);
            rules.all.push(rule);
            rules.all.extend(of_prefix);
        }
        rules
    }

    fn port<'a>(&mut self, scope: Scope<'a>, reference: &BackendRef) -> Option<Port<'a>> {
        let needs_grant = scope.is_gateway || scope.is_for_others;
        let port =
            Port::resolve(scope.input, scope.route, needs_grant, reference).and_then(|port| {
                let advice = "a backend of a GRPCRoute needs the appProtocol grpc, http2 or \
                              kubernetes.io/h2c";
                if scope.route.of == Type::GrpcRoute && !port.is_http2() {
                    Err(Problem::new("UnsupportedProtocol", advice))
                } else {
                    Ok(port)
                }
            });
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
            if !reference.filters.is_empty() {
                return Err(RuleError::BackendFilters);
            }
            let mut backend = match self.port(scope, reference) {
                Some(port) => {
                    has_web_sockets |= port.protocol() == "kubernetes.io/ws";
                    port.backend(scope.input, scope.mesh)
                }
                None => Backend::unresolved(),
            };
            backend.weight = reference.weight.or(Some(1));
            // A MeshHTTPRoute would share the requests equally if every weight were 0.
            if backend.weight != Some(0) {
                backend_refs.push(backend);
            }
        }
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
        })
    }
}
