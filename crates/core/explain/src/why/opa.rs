//! Evaluates a proxy's OPA policy for a request, as its `ikada-dp` would.

use super::{chain::Stop, site::Configuration};
use crate::{matchers::Request, zone::read};
use ikada_envoy::{Generated, type_urls};
use ikada_model::{
    JsonExt, Kind,
    kinds::mesh_opa::{Document, PATH, Source},
};
use ikada_rego::{Decision, DocumentError, Peer};
use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};

/// Parts of the input that only a real request has.
const UNKNOWN_INPUTS: [&str; 5] = [
    "socketAddress",
    "x-forwarded-for",
    "x-forwarded-client-cert",
    "x-request-id",
    "x-envoy-",
];

/// It stands for a header's value that may come from a Secret. A later proxy's module could
/// otherwise turn that value into something that the answer shows.
const HIDDEN: &str = "(hidden)";

/// What the modules say about a request that passes.
pub(super) struct Passed {
    pub(super) decision: Decision,
    /// Sentences for the reason.
    pub(super) remark: String,
}

/// Whether a filter is the one of OPA policies.
pub(crate) fn is_filter(config: &Value) -> bool {
    config["grpcService"]["envoyGrpc"]["clusterName"] == ikada_envoy::OPA_CLUSTER
}

pub(crate) fn is_dynamic(listener: &str) -> bool {
    listener.ends_with("dynamicconfig")
}

/// The document in the listener of the dynamic configuration.
pub(crate) fn served(listener: &Value) -> Option<&str> {
    let mut routes =
        listener["filterChains"][0]["filters"][0]["typedConfig"]["routeConfig"]["virtualHosts"][0]
            ["routes"]
            .items()
            .iter();
    routes.find_map(|route| {
        route["directResponse"]["body"]["inlineString"]
            .as_str()
            .filter(|_| route["match"]["path"] == PATH)
    })
}

/// The parts of a listener that decide what OPA policies allow, if it has any.
pub(crate) fn fingerprint(listener: &Generated) -> Option<Value> {
    if is_dynamic(&listener.name) {
        let Some(json) = read(listener) else {
            return Some(listener.version.into());
        };
        let document: Document = serde_json::from_str(served(&json)?).ok()?;
        let programs = document
            .groups_of(false)
            .into_iter()
            .map(|group| serde_json::json!([document.modules_of(&group), group.error]));
        return (!document.only_observes).then(|| programs.collect());
    }
    let json = memchr::memmem::find(&listener.bytes, ikada_envoy::OPA_CLUSTER.as_bytes())
        .and_then(|_| read(listener))?;
    let managers = json["filterChains"]
        .items()
        .iter()
        .flat_map(|chain| chain["filters"].items());
    let mut configs = managers
        .flat_map(|manager| manager["typedConfig"]["httpFilters"].items())
        .map(|filter| &filter["typedConfig"]);
    configs
        .find(|config| is_filter(config) && config["failureModeAllow"] != true)
        .cloned()
}

/// The modules that a proxy is sent, with the texts of Secrets, which its generated configuration
/// hides here.
fn document(configuration: &Configuration) -> Option<Document> {
    let listener = configuration
        .resources
        .iter()
        .find(|resource| resource.type_url == type_urls::LISTENER && is_dynamic(&resource.name))?;
    let mut document: Document =
        serde_json::from_str(served(&configuration.json(listener))?).ok()?;
    for secret in document
        .modules
        .iter_mut()
        .filter_map(|module| module.secret.as_mut())
    {
        let find = |name: &str| {
            configuration
                .zone
                .world
                .find(Kind::Secret, &configuration.mesh, name)
                .map(|secret| &**secret)
        };
        secret.inline_string = Source {
            secret: Some(secret.name.clone()),
            ..Source::default()
        }
        .read(find)
        .ok()?;
    }
    Some(document)
}

fn input(
    request: &Request,
    [client, server]: [Option<&String>; 2],
    is_http2: bool,
) -> ikada_rego::Request {
    let header = |name: &str| request.header(name).unwrap_or_default().to_owned();
    let host = header("host");
    let scheme = header("x-forwarded-proto");
    let pseudo = [
        (":authority", &host),
        (":method", &request.method),
        (":path", &request.path),
        (":scheme", &scheme),
    ];
    let mut headers: std::collections::BTreeMap<_, _> = pseudo
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.clone()))
        .collect();
    for (name, value) in request
        .headers
        .iter()
        .filter(|(name, _)| !name.eq_ignore_ascii_case("host"))
    {
        headers
            .entry(name.to_ascii_lowercase())
            .and_modify(|known| *known = format!("{known},{value}"))
            .or_insert_with(|| value.clone());
    }
    let peer = |name: Option<&String>| Peer {
        address: None,
        principal: name.cloned().unwrap_or_default(),
    };
    ikada_rego::Request {
        source: peer(client),
        destination: peer(server),
        time: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_nanos() as i128),
        method: request.method.clone(),
        path: request.path.clone(),
        protocol: if is_http2 { "HTTP/2" } else { "HTTP/1.1" }.to_owned(),
        host,
        scheme,
        headers,
        ..Default::default()
    }
}

fn who(decision: &Decision) -> String {
    decision
        .package
        .as_ref()
        .map_or("The OPA policy".to_owned(), |package| {
            format!("The package {package} of the OPA policy")
        })
}

/// Decides about a request without a body. `client` is the first name in the client's certificate.
pub(super) fn decide(
    configuration: &Configuration,
    filter: &Value,
    request: &Request,
    client: Option<&String>,
    is_http2: bool,
) -> Result<Passed, Stop> {
    let document = match document(configuration) {
        Some(document) => document,
        None if configuration.has_unreadable() => return Err(Stop::too_large()),
        None => {
            let reason = "An OPA policy selects the proxy, which has no evaluator and so denies \
                          every request. Run it with ikada-dp.";
            return Err(Stop::Refused {
                status: filter["statusOnError"].is_null().then_some(403),
                reason: reason.to_owned(),
            });
        }
    };
    let mut enforced = document.modules.iter().filter(|module| !module.shadow);
    let has_secret = enforced.clone().any(|module| module.secret.is_some());
    let hidden = request.headers.iter().filter(|(_, value)| value == HIDDEN);
    let mut unknown = Vec::from_iter(hidden.map(|(name, _)| name.as_str()));
    // The caller chooses the names of headers, and must not search a Secret for them.
    if has_secret && !unknown.is_empty() {
        let reason = "The OPA policy may read a header that comes from a Secret.";
        return Err(Stop::Unknown(reason.to_owned()));
    }
    unknown.extend(UNKNOWN_INPUTS);
    if let Some(part) =
        enforced.find_map(|module| unknown.iter().find(|part| module.source().contains(**part)))
    {
        return Err(Stop::Unknown(format!(
            "The OPA policy reads {part}, which only a real request has."
        )));
    }
    let input = input(
        request,
        [client, client.and(configuration.identity.as_ref())],
        is_http2,
    );
    let enforced = ikada_rego::decide(&document, false, input.clone()).map_err(|why| {
        Stop::Unknown(match why {
            DocumentError::Worker(why) => format!("The OPA policy was not evaluated: {why}."),
            why => format!(
                "The OPA policy cannot be used, so the proxy has an earlier one or none: {why}."
            ),
        })
    })?;
    let shadow = ikada_rego::decide(&document, true, input);
    let shadow = match shadow {
        Ok(outcome) => outcome.transpose().map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let shadow = match shadow {
        Ok(None) => String::new(),
        Ok(Some(decision)) => format!(
            " {} in shadow mode would {} it.",
            who(&decision),
            if decision.allowed { "allow" } else { "deny" }
        ),
        Err(why) => format!(" The OPA policy in shadow mode fails: {why}."),
    };
    let subject = if filter.get("withRequestBody").is_some() {
        "the request without a body"
    } else {
        "the request"
    };
    let passes = |decision, remark: String| {
        Ok(Passed {
            decision,
            remark: remark + &shadow,
        })
    };
    match enforced {
        None => passes(Decision::default(), String::new()),
        Some(Ok(mut decision)) if decision.allowed => {
            let names: Vec<&str> = decision
                .headers
                .iter()
                .map(|(name, _)| name.as_str())
                .collect();
            let edits = if names.is_empty() {
                String::new()
            } else if has_secret {
                ", and sets headers".to_owned()
            } else {
                format!(", and sets {}", names.join(", "))
            };
            if has_secret {
                for (_, value) in &mut decision.headers {
                    HIDDEN.clone_into(value);
                }
            }
            passes(
                decision,
                format!(" The OPA policy allows {subject}{edits}."),
            )
        }
        Some(Ok(denial)) => Err(Stop::Refused {
            status: Some(denial.status),
            reason: format!(
                "{} denies {subject} with status {}.{shadow}",
                who(&denial),
                denial.status
            ),
        }),
        Some(Err(why)) if filter["failureModeAllow"] == true => passes(
            Decision::default(),
            format!(" The OPA policy fails, and onAgentFailure lets the request pass: {why}."),
        ),
        Some(Err(why)) => Err(Stop::Refused {
            status: filter["statusOnError"].is_null().then_some(403),
            reason: format!("The OPA policy fails: {why}.{shadow}"),
        }),
    }
}
