//! Evaluates a proxy's OPA policy for a request, as its `ikada-dp` would.

use super::{chain::CallStop, journey::PathProxy};
use crate::{
    matchers::Request,
    reader::{ChainView, FilterConfig, ListenerView, OpaFilter, direct_body, match_of},
    route::literal_path,
};
use ikada_envoy::Generated;
use ikada_model::{
    Kind,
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

pub(crate) fn is_dynamic(listener: &str) -> bool {
    listener.ends_with("dynamicconfig")
}

/// The document in the listener of the dynamic configuration.
pub(crate) fn served(listener: &ListenerView) -> Option<&str> {
    let table = listener.chains.first()?.manager()?.inline_routes.as_ref()?;
    let routes = table.virtual_hosts.first()?.routes.iter();
    routes
        .filter(|route| literal_path(match_of(route)) == Some(PATH))
        .find_map(direct_body)
}

/// The parts of a listener that decide what OPA policies allow, if it has any.
pub(crate) fn fingerprint(listener: &Generated) -> Option<Value> {
    if is_dynamic(&listener.name) {
        let Some(view) = ListenerView::read(listener) else {
            return Some(listener.version.into());
        };
        let document: Document = serde_json::from_str(served(&view)?).ok()?;
        let programs = document
            .groups_of(false)
            .into_iter()
            .map(|group| serde_json::json!([document.modules_of(&group), group.error]));
        return (!document.only_observes).then(|| programs.collect());
    }

    memchr::memmem::find(&listener.bytes, ikada_envoy::OPA_CLUSTER.as_bytes())?;
    let view = ListenerView::read(listener)?;
    let mut filters = view.chains.iter().flat_map(ChainView::all_filters);
    let enforcing = filters
        .find(|it| matches!(&it.config, FilterConfig::Opa(opa) if !opa.allows_on_failure))?;
    Some(ikada_envoy::encode::version(&enforcing.packed.value).into())
}

/// The modules that a proxy is sent, with the texts of Secrets, which its generated configuration
/// hides here.
fn document(hop: &PathProxy<'_>) -> Option<Document> {
    let listener = hop.config.listeners(|it| is_dynamic(&it.name)).next()?;
    let mut document: Document = serde_json::from_str(served(listener)?).ok()?;
    for secret in document
        .modules
        .iter_mut()
        .filter_map(|module| module.secret.as_mut())
    {
        let find = |name: &str| {
            hop.site
                .zone
                .world
                .find(Kind::Secret, &hop.site.mesh, name)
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
    hop: &PathProxy<'_>,
    filter: &OpaFilter,
    request: &Request,
    client: Option<&String>,
    is_http2: bool,
) -> Result<Passed, CallStop> {
    let document = match document(hop) {
        Some(document) => document,
        None if hop.config.has_unreadable() => return Err(CallStop::too_large()),
        None => {
            let reason = "An OPA policy selects the proxy, which has no evaluator and so denies \
                          every request. Run it with ikada-dp.";
            return Err(CallStop::Refused {
                status: filter.default_failure_status,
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
        return Err(CallStop::Unknown(reason.to_owned()));
    }
    unknown.extend(UNKNOWN_INPUTS);
    if let Some(part) =
        enforced.find_map(|module| unknown.iter().find(|part| module.source().contains(**part)))
    {
        return Err(CallStop::Unknown(format!(
            "The OPA policy reads {part}, which only a real request has."
        )));
    }

    let own = hop.site.zone.identities(hop.proxy);
    let input = input(request, [client, client.and(own.first())], is_http2);
    let enforced = ikada_rego::decide(&document, false, input.clone()).map_err(|why| {
        CallStop::Unknown(match why {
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
    let subject = if filter.reads_body {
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
        Some(Ok(denial)) => Err(CallStop::Refused {
            status: Some(denial.status),
            reason: format!(
                "{} denies {subject} with status {}.{shadow}",
                who(&denial),
                denial.status
            ),
        }),
        Some(Err(why)) if filter.allows_on_failure => passes(
            Decision::default(),
            format!(" The OPA policy fails, and onAgentFailure lets the request pass: {why}."),
        ),
        Some(Err(why)) => Err(CallStop::Refused {
            status: filter.default_failure_status,
            reason: format!("The OPA policy fails: {why}.{shadow}"),
        }),
    }
}
