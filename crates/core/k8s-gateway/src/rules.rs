//! The rules of an HTTPRoute or a GRPCRoute, as those of a MeshHTTPRoute.

use crate::{Id, Input, Type, backends::Port, objects::text_or, status::Problem};
use ikada_model::{
    checks::{list, text},
    policy::target_ref::UNRESOLVED_BACKEND,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The fields of a rule that have no effect. None of them protects a backend.
const IGNORED: [&str; 3] = ["timeouts", "retry", "sessionPersistence"];

/// The rules of a route for one parent, and what its status has to say about them.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) all: Vec<Value>,
    /// The first reference that does not resolve. Its share of the requests gets 500.
    pub(crate) unresolved: Option<Problem>,
    /// Why each of some rules cannot be carried out. Their requests get 500, because a skipped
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
}

fn pick(from: &Value, fields: &[&str]) -> Map<String, Value> {
    fields
        .iter()
        .filter_map(|field| Some(((*field).to_owned(), from.get(*field)?.clone())))
        .collect()
}

fn grpc_path(method: &Value) -> Value {
    let (kind, path) = match (
        text_or(method, "type", "Exact"),
        text(method, "service"),
        text(method, "method"),
    ) {
        (_, "", "") => ("PathPrefix", "/".to_owned()),
        ("Exact", service, "") => ("PathPrefix", format!("/{service}")),
        ("Exact", "", method) => ("RegularExpression", format!("/[^/]+/{method}")),
        ("Exact", service, method) => ("Exact", format!("/{service}/{method}")),
        (_, service, method) => {
            let [service, method] =
                [service, method].map(|part| if part.is_empty() { "[^/]+" } else { part });
            ("RegularExpression", format!("/(?:{service})/(?:{method})"))
        }
    };
    json!({"type": kind, "value": path})
}

fn matcher(of: Type, given: &Value) -> Value {
    let mut all = Map::new();
    if of == Type::GrpcRoute {
        all.insert("path".to_owned(), grpc_path(&given["method"]));
    } else {
        let kind = text_or(&given["path"], "type", "PathPrefix");
        let path = text_or(&given["path"], "value", "/");
        let path = if kind == "PathPrefix" {
            Some(path.trim_end_matches('/'))
                .filter(|path| !path.is_empty())
                .unwrap_or("/")
        } else {
            path
        };
        all.insert("path".to_owned(), json!({"type": kind, "value": path}));
        all.extend(pick(given, &["method"]));
    }
    for field in ["headers", "queryParams"]
        .into_iter()
        .filter(|field| !list(given, field).is_empty())
    {
        // Of the entries with one name, only the first counts.
        let mut seen = BTreeSet::new();
        let entry = |entry: &Value| {
            let name = if field == "headers" {
                text(entry, "name").to_ascii_lowercase()
            } else {
                text(entry, "name").to_owned()
            };
            seen.insert(name.clone()).then(|| {
                json!({
                    "type": text_or(entry, "type", "Exact"),
                    "name": name,
                    "value": entry["value"],
                })
            })
        };
        all.insert(
            field.to_owned(),
            list(given, field).iter().filter_map(entry).collect(),
        );
    }
    all.into()
}

fn header_modifier(given: &Value) -> Map<String, Value> {
    let entry = |entry: &Value| match entry.as_str() {
        Some(name) => name.to_ascii_lowercase().into(),
        // Envoy would read a percent sign as the start of a command, such as one that shows its
        // environment.
        None => {
            json!({
                "name": text(entry, "name").to_ascii_lowercase(),
                "value": text(entry, "value").replace('%', "%%"),
            })
        }
    };
    let fields = ["set", "add", "remove"]
        .into_iter()
        .filter(|field| !list(given, field).is_empty());
    fields
        .map(|field| {
            (
                field.to_owned(),
                list(given, field).iter().map(entry).collect::<Value>(),
            )
        })
        .collect()
}

/// A second rule for the path that equals the prefix, if the rule rewrites both that prefix and the
/// host. A gateway would keep the host there.
fn for_whole_prefix(rule: &Value) -> Option<Value> {
    let is_both = |filter: &Value| {
        filter["urlRewrite"]["hostname"].is_string()
            && filter["urlRewrite"]["path"]["type"] == "ReplacePrefixMatch"
    };
    let at = list(&rule["default"], "filters").iter().position(is_both)?;
    let mut exact = rule.clone();
    let path = &mut exact["default"]["filters"][at]["urlRewrite"]["path"];
    let replaced = Some(text(path, "replacePrefixMatch").trim_end_matches('/'))
        .filter(|path| !path.is_empty())
        .unwrap_or("/");
    *path = json!({"type": "ReplaceFullPath", "replaceFullPath": replaced});
    exact["matches"]
        .as_array_mut()?
        .iter_mut()
        .for_each(|matcher| matcher["path"]["type"] = "Exact".into());
    Some(exact)
}

impl Rules {
    pub(crate) fn of(scope: Scope<'_>, spec: &Value) -> Rules {
        let mut rules = Rules::default();
        for (i, rule) in list(spec, "rules").iter().enumerate() {
            rules
                .ignored
                .extend(IGNORED.into_iter().filter(|field| !rule[*field].is_null()));
            let conf = rules.conf(scope, rule).unwrap_or_else(|why| {
                rules.dropped.push(format!("rules[{i}]: {why}"));
                json!({"backendRefs": [unresolved()]})
            });
            let matches = Some(list(rule, "matches"))
                .filter(|all| !all.is_empty())
                .unwrap_or(&[Value::Null]);
            let rule = json!({
                "matches": matches.iter().map(
                    |given| matcher(scope.route.of, given)
                ).collect::<Value>(),
                "default": conf,
            });
            let of_prefix = for_whole_prefix(&rule).filter(|_| scope.is_gateway);
            rules.all.extend([rule].into_iter().chain(of_prefix));
        }
        rules
    }

    fn port<'a>(&mut self, scope: Scope<'a>, reference: &Value) -> Option<Port<'a>> {
        let port =
            Port::resolve(scope.input, scope.route, scope.is_gateway, reference).and_then(|port| {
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
    fn filter(&mut self, scope: Scope<'_>, given: &Value) -> Result<Option<Value>, String> {
        let kind = text(given, "type");
        let (field, conf) = match kind {
            "RequestHeaderModifier" => (
                "requestHeaderModifier",
                header_modifier(&given["requestHeaderModifier"]),
            ),
            "ResponseHeaderModifier" => (
                "responseHeaderModifier",
                header_modifier(&given["responseHeaderModifier"]),
            ),
            "URLRewrite" => (
                "urlRewrite",
                pick(&given["urlRewrite"], &["hostname", "path"]),
            ),
            "RequestRedirect" => {
                let mut conf = pick(
                    &given["requestRedirect"],
                    &["scheme", "hostname", "path", "port", "statusCode"],
                );
                conf.insert("keepQuery".to_owned(), true.into());
                ("requestRedirect", conf)
            }
            "RequestMirror" => {
                let mirror = &given["requestMirror"];
                let Some(port) = self.port(scope, &mirror["backendRef"]) else {
                    return Ok(None);
                };
                let of_fraction = |part: f64| {
                    format!(
                        "{:.4}",
                        100.0 * part
                            / mirror["fraction"]["denominator"]
                                .as_f64()
                                .unwrap_or(100.0)
                                .max(1.0)
                    )
                    .into()
                };
                let percentage = mirror
                    .get("percent")
                    .cloned()
                    .or_else(|| mirror["fraction"]["numerator"].as_f64().map(of_fraction));
                let fields = [
                    ("backendRef", Some(port.backend(scope.input, scope.mesh))),
                    ("percentage", percentage),
                ];
                (
                    "requestMirror",
                    fields
                        .into_iter()
                        .filter_map(|(field, value)| Some((field.to_owned(), value?)))
                        .collect(),
                )
            }
            "CORS" if scope.is_gateway && list(&given["cors"], "allowOrigins").is_empty() => {
                return Ok(None);
            }
            "CORS" if scope.is_gateway => (
                "cors",
                pick(
                    &given["cors"],
                    &[
                        "allowOrigins",
                        "allowCredentials",
                        "allowMethods",
                        "allowHeaders",
                        "exposeHeaders",
                        "maxAge",
                    ],
                ),
            ),
            _ => return Err(format!("the filter {kind} is not supported")),
        };
        Ok((!conf.is_empty()).then(|| json!({"type": kind, field: conf})))
    }

    fn conf(&mut self, scope: Scope<'_>, rule: &Value) -> Result<Value, String> {
        let mut filters = Vec::new();
        let mut backends = Vec::new();
        let mut has_web_sockets = false;
        for filter in list(rule, "filters") {
            filters.extend(self.filter(scope, filter)?);
        }
        for reference in list(rule, "backendRefs") {
            if !list(reference, "filters").is_empty() {
                return Err("filters of a backend are not supported".to_owned());
            }
            let port = self.port(scope, reference);
            let weight = reference["weight"].as_u64().unwrap_or(1);
            has_web_sockets |= port
                .as_ref()
                .is_some_and(|port| port.protocol() == "kubernetes.io/ws");
            let mut backend =
                port.map_or_else(unresolved, |port| port.backend(scope.input, scope.mesh));
            backend["weight"] = weight.into();
            // A MeshHTTPRoute shares the requests equally if every weight is 0.
            backends.extend((weight > 0).then_some(backend));
        }
        filters.extend(
            (has_web_sockets && scope.is_gateway)
                .then(|| json!({"type": "WebSocket", "webSocket": {"enabled": true}})),
        );
        // On a Service, a rule without backends keeps the Service as its backend.
        let needs_backend = scope.is_gateway || !list(rule, "backendRefs").is_empty();
        if backends.is_empty()
            && needs_backend
            && !filters
                .iter()
                .any(|filter| filter["type"] == "RequestRedirect")
        {
            backends.push(unresolved());
        }
        let fields = [("filters", filters), ("backendRefs", backends)]
            .into_iter()
            .filter(|(_, all)| !all.is_empty());
        Ok(fields
            .map(|(field, all)| (field.to_owned(), Value::from(all)))
            .collect::<Map<_, _>>()
            .into())
    }
}

fn unresolved() -> Value {
    json!({"kind": "MeshService", "name": UNRESOLVED_BACKEND, "weight": 1})
}
