//! The tables of `adopt`.

use crate::base::{
    output::{first_names, shown},
    table::{or_dash, render},
};
use ikada_api_types::adoption::{
    AdoptionAdvice, AdoptionMode, AdoptionStatus, PlainTextCall, PlainTextOutcome, ServiceAdoption,
};
use ikada_traffic::span;
use std::collections::BTreeSet;

/// The names in one cell.
const NAMED: usize = 3;

fn mode(service: &ServiceAdoption) -> &'static str {
    match service.mode {
        AdoptionMode::NoMtls => "no mTLS",
        AdoptionMode::Permissive => "permissive",
        AdoptionMode::Strict => "strict",
        AdoptionMode::OnlyCalls => "only calls",
    }
}

fn outcome(call: &PlainTextCall) -> &'static str {
    match call.outcome {
        PlainTextOutcome::Accepted => "accepted",
        PlainTextOutcome::Allowed => "allowed",
        PlainTextOutcome::Rejected => "rejected",
    }
}

fn observed(service: &ServiceAdoption) -> String {
    let time = service.observed_seconds.map(span);
    match (time, service.gaps.is_empty()) {
        (Some(time), true) => time,
        (Some(time), false) => format!("{time}, incomplete"),
        (None, true) => "-".to_owned(),
        (None, false) => "no".to_owned(),
    }
}

/// The first callers of a service, each with its outcome unless that is the ordinary one.
fn plain_text_cell(service: &ServiceAdoption) -> String {
    let mut seen = BTreeSet::new();
    let mut names = Vec::new();
    for call in &service.plain_text {
        let name = match call.outcome {
            _ if call.bypasses => format!("{} (bypasses)", call.address),
            PlainTextOutcome::Accepted if call.seconds_ago == 0 => call.address.clone(),
            PlainTextOutcome::Allowed => format!("{} (allowed)", call.address),
            PlainTextOutcome::Rejected if call.was_rejected || call.workloads.is_empty() => {
                format!("{} (rejected)", call.address)
            }
            _ => format!("{} ({} ago)", call.address, span(call.seconds_ago)),
        };
        if seen.insert(&call.address) {
            names.push(name);
        }
    }
    or_dash(&first_names(names.into_iter(), NAMED))
}

fn lines(sentences: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let lines = sentences.into_iter().map(|it| shown(it.as_ref()) + "\n");
    lines.collect()
}

/// One row for each service, and then their next steps.
pub fn overview(status: &AdoptionStatus) -> String {
    if status.services.is_empty() {
        return "The mesh has no sidecar yet. `ikada-dp survey` on a machine proposes the first.\n"
            .to_owned();
    }

    let row = |service: &ServiceAdoption| {
        vec![
            service.service.clone(),
            mode(service).to_owned(),
            observed(service),
            or_dash(&first_names(service.mtls_clients.iter(), NAMED)),
            plain_text_cell(service),
        ]
    };
    let header = [
        "SERVICE",
        "MODE",
        "OBSERVED",
        "MTLS FROM",
        "PLAIN TEXT FROM",
    ];
    let mut text = render(&header, &Vec::from_iter(status.services.iter().map(row)));

    let unfinished = (status.services.iter()).filter(|it| it.advice != AdoptionAdvice::Done);
    let steps = lines(unfinished.map(|it| format!("* {}: {}", it.service, it.next_step)));
    if !steps.is_empty() {
        text += &format!("\nNext steps:\n{steps}");
    }

    text += &format!("\n{} of {} services are done.\n", status.done, status.total);
    text + &lines(&status.notes)
}

/// All that is known about one service.
pub fn details(status: &AdoptionStatus) -> String {
    let mut text = String::new();
    for service in &status.services {
        text += &lines([
            format!("Service:    {}", service.service),
            format!("Mode:       {}", mode(service)),
            format!("Observed:   {}", observed(service)),
            format!("mTLS from:  {}", or_dash(&service.mtls_clients.join(", "))),
            format!("Next step:  {}", service.next_step),
        ]);

        if !service.plain_text.is_empty() {
            text += &format!("\n{}", callers(&service.plain_text));
        }
        let unlisted = service
            .plain_text_total
            .saturating_sub(service.plain_text.len());
        if unlisted > 0 {
            text += &format!("and {unlisted} more\n");
        }
        text += &lines(&service.gaps);
    }
    text + &lines(&status.notes)
}

/// The table of callers in plain text. It is empty without any.
pub fn callers(calls: &[PlainTextCall]) -> String {
    if calls.is_empty() {
        return String::new();
    }

    let row = |call: &PlainTextCall| {
        let last_call = match call.seconds_ago {
            _ if call.bypasses => "open, bypasses the sidecar".to_owned(),
            0 => "now".to_owned(),
            seconds => format!("{} ago", span(seconds)),
        };
        let permission = call.permission.as_ref().map(|name| format!(" by {name}"));

        vec![
            call.address.clone(),
            or_dash(&call.workloads.join(",")),
            format!("{}:{}", call.proxy, call.port),
            last_call,
            format!("{}{}", outcome(call), permission.unwrap_or_default()),
        ]
    };
    let header = [
        "PLAIN TEXT FROM",
        "WORKLOADS THERE",
        "TO",
        "LAST CALL",
        "NEXT CALL",
    ];
    render(&header, &Vec::from_iter(calls.iter().map(row)))
}
