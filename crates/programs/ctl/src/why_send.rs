//! `why --send`: one real call from the client's sidecar.

use crate::{
    base::{
        args::{Format, Root},
        client::{Client, encode},
        exit, output,
    },
    why::{Why, with_zone},
};
use anyhow::Context;
use ikada_api_types::send::{SendOutcome, SendRequest, SentCall};
use reqwest::Method;
use std::{fmt::Write, process::ExitCode, time::Duration};

/// The control plane may take this much longer than for other requests.
const LONGER: Duration = Duration::from_secs(90);

fn request(args: &Why) -> anyhow::Result<SendRequest> {
    let (service, port) = match args.service.rsplit_once(':') {
        Some((service, port)) => {
            let number = port
                .parse()
                .with_context(|| format!("{port:?} is not a port"))?;
            (service, Some(number))
        }
        None => (args.service.as_str(), None),
    };
    let (service_zone, service) = with_zone(service);
    let (client_zone, client) = with_zone(&args.client);
    Ok(SendRequest {
        client: client.to_owned(),
        zone: client_zone.or(args.zone.as_deref()).map(str::to_owned),
        service: service.to_owned(),
        service_zone: service_zone.map(str::to_owned),
        port,
        listener: args.listener,
        method: Some(args.method.clone()),
        path: args.path.clone(),
        headers: args.header.clone(),
        timeout_seconds: args.send_timeout,
    })
}

/// `ikadactl why --send`.
///
/// # Errors
/// Nothing could be sent.
pub async fn run(root: &Root, args: &Why) -> anyhow::Result<ExitCode> {
    let client = Client::new(root)?;
    let path = format!("/meshes/{}/_send", encode(&args.mesh));
    let body = serde_json::to_value(request(args)?)?;
    let response = client
        .slow_call(Method::POST, &path, Some(&body), LONGER)
        .await?;
    let body = client.answer(response).await?.body;
    let sent: SentCall =
        serde_json::from_str(&body).context("the control plane's answer cannot be read")?;
    let text = match args.output {
        Format::Json => output::pretty_json(&body) + "\n",
        Format::Yaml => output::yaml(&serde_json::to_value(&sent)?)?,
        Format::Table => output::shown(&text(&sent)?),
    };
    output::write(text.as_bytes())?;
    Ok(match sent.diagnosis.outcome {
        SendOutcome::Reached => ExitCode::SUCCESS,
        SendOutcome::Failed => ExitCode::from(exit::NO),
        SendOutcome::Unknown => ExitCode::from(exit::UNKNOWN),
    })
}

fn text(sent: &SentCall) -> anyhow::Result<String> {
    let diagnosis = &sent.diagnosis;
    let calls = &sent.prediction.calls;
    let call = calls.first().context("the answer has no prediction")?;
    let capitals = |value: &dyn std::fmt::Debug| format!("{value:?}").to_uppercase();
    let mut out = format!(
        "{} -> {}: {}\n{}\n\n",
        sent.prediction.client,
        call.destination,
        capitals(&diagnosis.outcome),
        diagnosis.summary
    );
    let mut row = |label: &str, text: &str| writeln!(out, "  {label:<11} {text}");
    let what = sent.request.as_deref().unwrap_or("a TCP connection");
    let listener = call.listener.as_deref().unwrap_or_default();
    row("Sent", &format!("{what} to {listener}"))?;
    let status = sent.status.map(|status| format!(", status {status}"));
    row(
        "Took",
        &format!("{} ms{}", sent.milliseconds, status.unwrap_or_default()),
    )?;
    for evidence in &diagnosis.evidence {
        row("Evidence", evidence)?;
    }
    for incident in &sent.incidents {
        row(
            "Cause",
            &format!("{}: {}", incident.cause, incident.summary),
        )?;
        for sentence in ikada_traffic::diagnosis::explanation(incident) {
            row("", &sentence)?;
        }
        row("Fix", &incident.fix)?;
    }
    for doubt in &diagnosis.unknown {
        row("Unknown", doubt)?;
    }
    row(
        "Predicted",
        &format!("{}: {}", capitals(&call.verdict), call.reason),
    )?;
    if let Some(difference) = &diagnosis.difference {
        row("Differs", difference)?;
    }
    Ok(out)
}
