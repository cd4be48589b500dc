//! `why`: what happens when a client calls a service.

use crate::base::{
    args::{Format, Root},
    client::{Client, encode},
    exit, names, output,
};
use anyhow::Context;
use clap::Args;
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallEnd, CallPath, CallRoute, Verdict, Why as Answer},
};
use ikada_api_types::{cause::Cause, check::CheckReport, kubernetes::PlainTextService};
use std::{fmt::Write, process::ExitCode};

/// `why`.
#[derive(Debug, Args)]
#[command(
    after_help = "The answer comes from the configuration that the control plane generates. No \
                  request is sent, unless you add --send.
The exit code is 0 if the call reaches the service on every port that was asked about, 2 if it \
                  does not, and 3 if that is unknown.

Examples:
  ikadactl why web backend
  ikadactl why web-1 backend:8080 --method POST --path /orders -H x-canary:true
  ikadactl why east/web west/backend
  ikadactl why web MeshMultiZoneService/backend
  ikadactl why web backend.svc.mesh.local
  ikadactl why web 192.0.2.11:8000
  ikadactl why 192.0.2.50 backend
  ikadactl why edge-1 web --listener 443 -H host:shop.example --path /cart
  ikadactl why web backend --send --path /health"
)]
pub struct Why {
    /// Name of a Dataplane, service or workload, or the IP address of a caller in plain text. On a
    /// global it can be ZONE/NAME
    pub client: String,
    /// Name, host name or address of the destination. Put KIND/ first to choose among services of
    /// one name
    #[arg(value_name = "[ZONE/]SERVICE[:PORT]")]
    pub service: String,
    /// Mesh of the client
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// On a global, the zone of the client
    #[arg(long)]
    pub zone: Option<String>,
    /// Method of the request
    #[arg(long, default_value = "GET")]
    pub method: String,
    /// Path and query of the request [default: /, or for a gateway a path that leads to the
    /// service]
    #[arg(long)]
    pub path: Option<String>,
    /// Port of one listener of the client, such as a gateway's
    #[arg(long, value_name = "PORT")]
    pub listener: Option<u16>,
    /// Header of the request (repeatable)
    #[arg(short = 'H', long, value_name = "NAME:VALUE")]
    pub header: Vec<String>,
    /// Make one real call from the client's sidecar, and name the hop at which it fails
    #[arg(long)]
    pub send: bool,
    /// Seconds that --send waits for the answer, up to 30 [default: 20]
    #[arg(long, value_name = "SECONDS", requires = "send")]
    pub send_timeout: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

/// Splits `ZONE/NAME`. A node joins the parts of a service again, so the first may also be a kind.
pub fn with_zone(name: &str) -> (Option<&str>, &str) {
    name.split_once('/')
        .map_or((None, name), |(zone, name)| (Some(zone), name))
}

/// `ikadactl why`.
///
/// # Errors
/// The call fails, or the client or the service does not exist.
pub async fn run(root: &Root, args: &Why) -> anyhow::Result<ExitCode> {
    if args.send {
        return crate::why_send::run(root, args).await;
    }
    let (service, port) = args
        .service
        .rsplit_once(':')
        .map_or((args.service.as_str(), None), |(service, port)| {
            (service, Some(port))
        });
    let (service_zone, service) = with_zone(service);
    let (client_zone, client) = with_zone(&args.client);
    let fixed = [
        ("client", client),
        ("service", service),
        ("method", &args.method),
    ];
    let listener = args.listener.map(|port| port.to_string());
    let optional = [
        ("port", port),
        ("zone", client_zone.or(args.zone.as_deref())),
        ("serviceZone", service_zone),
        ("path", args.path.as_deref()),
        ("listener", listener.as_deref()),
    ];
    let optional = optional
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let all = fixed
        .into_iter()
        .chain(optional)
        .chain(args.header.iter().map(|header| ("header", header.as_str())));
    let query: Vec<String> = all
        .map(|(name, value)| format!("{name}={}", encode(value)))
        .collect();
    let client = Client::new(root)?;
    let answer = client
        .get(&format!(
            "/meshes/{}/_why?{}",
            encode(&args.mesh),
            query.join("&")
        ))
        .await?;
    let body = match names::in_mesh(&client, &args.mesh, answer.ok()).await {
        Ok(answer) => answer.body,
        Err(error) if error.to_string().contains("has no service named") => {
            return Err(plain_text_reason(&client, service).await.unwrap_or(error));
        }
        Err(error) => return Err(error),
    };
    let answer: Answer =
        serde_json::from_str(&body).context("the control plane's answer cannot be read")?;
    let text = match args.output {
        Format::Json => output::pretty_json(&body) + "\n",
        Format::Yaml => output::yaml(&serde_json::to_value(&answer)?)?,
        Format::Table => output::shown(&answer_text(&answer)?),
    };
    output::write(text.as_bytes())?;
    let all_are = |verdicts: &[Verdict]| {
        answer
            .calls
            .iter()
            .all(|call| verdicts.contains(&call.verdict))
    };
    Ok(
        match (
            all_are(&[Verdict::Allowed]),
            all_are(&[Verdict::Allowed, Verdict::Unknown]),
        ) {
            (true, _) => ExitCode::SUCCESS,
            (false, true) => ExitCode::from(exit::UNKNOWN),
            (false, false) => ExitCode::from(exit::NO),
        },
    )
}

fn answer_text(answer: &Answer) -> Result<String, std::fmt::Error> {
    let calls = answer.calls.iter().map(|call| call_text(answer, call));
    let notes = answer
        .notes
        .iter()
        .map(|note| Ok(format!("Note: {note}\n")));

    let parts = calls.chain(notes).collect::<Result<Vec<_>, _>>()?;
    Ok(parts.join("\n"))
}

fn call_text(answer: &Answer, call: &CallPath) -> Result<String, std::fmt::Error> {
    let verdict = format!("{:?}", call.verdict).to_uppercase();
    let mut out = format!(
        "{} -> {}: {verdict}\n{}\n\n",
        answer.client, call.destination, call.reason
    );
    let mut row = |label: &str, text: &str| writeln!(out, "  {label:<11} {text}");
    let ids: Vec<&str> = answer
        .identities
        .iter()
        .map(String::as_str)
        .filter(|name| name.starts_with("spiffe://"))
        .collect();
    row(
        "Identity",
        &if answer.plain_text {
            "none, because it calls in plain text".to_owned()
        } else if ids.is_empty() {
            "none, because mTLS is off".to_owned()
        } else {
            ids.join(", ")
        },
    )?;
    call.listener
        .iter()
        .try_for_each(|address| row("Listener", address))?;
    call.request
        .iter()
        .try_for_each(|request| row("Request", request))?;
    call.route
        .iter()
        .flat_map(route_rows)
        .try_for_each(|(label, text)| row(label, &text))?;
    call.policies
        .iter()
        .try_for_each(|policy| row("Policy", &format!("{} {}", policy.kind, policy.name)))?;
    let weights: u64 = call.backends.iter().map(|backend| backend.weight).sum();
    for backend in &call.backends {
        let timeout = backend
            .connect_timeout
            .as_ref()
            .map(|timeout| format!(", connect timeout {timeout}"))
            .unwrap_or_default();
        row(
            "Cluster",
            &format!(
                "{} ({}% of calls{timeout})",
                backend.cluster,
                backend.weight * 100 / weights.max(1)
            ),
        )?;
        for endpoint in &backend.endpoints {
            let proxy = endpoint
                .proxy
                .as_ref()
                .map(|proxy| format!("{} {}", proxy.kind, proxy.name));
            let zone = (!endpoint.zone.is_empty()).then(|| format!("zone {}", endpoint.zone));
            let priority =
                (endpoint.priority > 0).then(|| format!("priority {}", endpoint.priority));
            row(
                "Endpoint",
                &[Some(endpoint.address.clone()), proxy, zone, priority]
                    .into_iter()
                    .flatten()
                    .collect::<Vec<_>>()
                    .join(", "),
            )?;
        }
        if backend.total_endpoints > backend.endpoints.len() {
            row(
                "Endpoint",
                &format!(
                    "and {} more",
                    backend.total_endpoints - backend.endpoints.len()
                ),
            )?;
        }
    }
    for decision in &call.permissions {
        let proxies = if decision.proxies.is_empty() {
            String::new()
        } else {
            format!("{}: ", decision.proxies.join(", "))
        };
        let label = if decision.standby {
            "Standby"
        } else if matches!(decision.verdict, Verdict::Allowed | Verdict::Denied) {
            "Permission"
        } else {
            "Outcome"
        };
        row(label, &format!("{proxies}{}", decision.reason))?;
        let CallEnd {
            status,
            path,
            host,
            timeout,
            ..
        } = &decision.end;
        status
            .iter()
            .filter(|_| decision.verdict == Verdict::Denied)
            .try_for_each(|status| row("Status", &status.to_string()))?;
        path.iter().try_for_each(|path| {
            row(
                "Arrives as",
                &format!("{}{path}", host.as_deref().unwrap_or_default()),
            )
        })?;
        timeout
            .iter()
            .try_for_each(|timeout| row("Timeout", &format!("{timeout} in the server's proxy")))?;
        decision
            .candidates
            .iter()
            .try_for_each(|policy| row("Candidate", &format!("{} {}", policy.kind, policy.name)))?;
    }
    Ok(out)
}

fn route_rows(route: &CallRoute) -> Vec<(&'static str, String)> {
    let source = route
        .policy
        .as_ref()
        .map_or("the default route".to_owned(), |policy| {
            format!("{} {}", policy.kind, policy.name)
        });
    let timeout = |timeout: &String| {
        if timeout == "0s" {
            "none".to_owned()
        } else {
            timeout.clone()
        }
    };
    let set_by = |policy: &Option<ResourceId>| {
        policy
            .as_ref()
            .map(|policy| format!(" (set by {} {})", policy.kind, policy.name))
            .unwrap_or_default()
    };
    let on = route.retry_on.as_ref().map(|on| format!(" on {on}"));
    let each = route
        .per_try_timeout
        .as_ref()
        .map(|t| format!(", {t} for each attempt"));
    let rows = [
        (
            "Route",
            Some(route.matches.as_ref().map_or("TCP".to_owned(), |matches| {
                format!("{source}, matching {matches}")
            })),
        ),
        (
            "Timeout",
            route
                .timeout
                .as_ref()
                .map(|value| timeout(value) + &set_by(&route.timeout_policy)),
        ),
        (
            "Idle limit",
            route
                .idle_timeout
                .as_ref()
                .map(|value| match value.as_str() {
                    "0s" => "none at the client; the server's sidecar may have one".to_owned(),
                    _ => timeout(value),
                }),
        ),
        (
            "Retries",
            route.response.is_none().then(|| {
                format!(
                    "{}{}{}{}",
                    route.retries,
                    set_by(&route.retry_policy),
                    on.unwrap_or_default(),
                    each.unwrap_or_default()
                )
            }),
        ),
    ];
    rows.into_iter()
        .filter_map(|(label, text)| Some((label, text?)))
        .collect()
}

/// Says that the mesh lacks a Service because its Pods have no sidecar. Only the leader's check
/// knows that.
async fn plain_text_reason(client: &Client, service: &str) -> Option<anyhow::Error> {
    let mut parts = service.split(['.', '_']);
    let (name, namespace) = parts.next().zip(parts.next())?;
    let subject = PlainTextService::subject(namespace, name);

    let report: CheckReport = client.get("/_check").await.ok()?.ok().ok()?.decode().ok()?;
    let mut findings = report.checks.into_iter().flat_map(|check| check.findings);
    let finding =
        findings.find(|it| it.id == Cause::ServicePlainText.id() && it.subject == subject)?;
    Some(anyhow::anyhow!(
        "{subject} is not in the mesh: {}. {}",
        finding.message,
        finding.fix
    ))
}
