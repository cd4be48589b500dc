//! The answer of `top` for people. What is wrong or unknown comes last, so that it stays in view
//! on a short screen.

use crate::base::table;
use ikada_api_types::{
    adoption::{PlainTextCall, PlainTextOutcome},
    batch::ResourceId,
    incident::Incident,
    machines::{MachineWorkload, MachineWorkloads},
    top::{Failure, Rates, ServiceRef, Top, TopZone},
};
use ikada_model::escape::escape;
use ikada_traffic::{
    diagnosis::explanation,
    first_names,
    plain_text::{allow_command, is_locked_out, last_seen},
    span,
};

/// Scripts cut these by their position, so a new one goes last.
const RATE_COLUMNS: [&str; 6] = ["CALLS/S", "FAILED", "P50", "P99", "CAUSES", "4XX"];
/// The line of a machine names this many workloads.
const NAMED_WORKLOADS: usize = 6;

fn named(service: &ServiceRef) -> String {
    match service.zone.as_str() {
        "" => service.name.clone(),
        zone => format!("{zone}/{}", service.name),
    }
}

fn kind_and_name(resource: &ResourceId) -> String {
    format!("{} {}", resource.kind, resource.name)
}

/// A share that is not 0 or all never looks like it.
fn percent(part: f64, whole: f64) -> String {
    match 100.0 * part / whole {
        _ if part == 0.0 => "0%".to_owned(),
        share if share < 1.0 => "<1%".to_owned(),
        share if share < 99.9 => format!("{:.0}%", share.min(99.0)),
        _ => "100%".to_owned(),
    }
}

fn duration(millis: f64) -> String {
    match millis {
        ..1000.0 => format!("{millis:.0}ms"),
        _ => format!("{:.1}s", millis / 1000.0),
    }
}

fn incident_lines(incident: &Incident, now: i64) -> impl Iterator<Item = String> {
    let seconds = u64::try_from(now.saturating_sub(incident.since) / 1000).unwrap_or_default();
    let start = match (incident.has_known_start, seconds) {
        (true, _) => format!(" It began about {} ago.", span(seconds)),
        (false, 0) => String::new(),
        (false, _) => format!(" It began at least {} ago.", span(seconds)),
    };

    let details = explanation(incident)
        .into_iter()
        .chain([format!("Fix: {}", incident.fix)]);
    std::iter::once(format!("{}{start}", incident.summary))
        .chain(details.map(|line| format!("  {line}")))
}

/// The share of the calls that were answered with a 4xx. Without any status, there is none.
fn client_errors(rates: &Rates) -> Option<String> {
    let rate: f64 = rates
        .statuses
        .iter()
        .filter(|(status, _)| status.starts_with('4'))
        .map(|(_, rate)| rate)
        .sum();

    (!rates.statuses.is_empty()).then(|| percent(rate, rates.calls))
}

fn row<const N: usize>(names: [String; N], rates: &Rates) -> Vec<String> {
    let none = || "-".to_owned();
    let cause = |failure: &Failure| match failure.rate {
        0.0 => format!("{} ({} waiting)", failure.exact_symptom(), rates.waiting),
        rate => format!("{} {}", failure.exact_symptom(), percent(rate, rates.calls)),
    };
    let causes: Vec<String> = rates.failures.iter().map(cause).collect();
    let failed = (rates.calls > 0.0).then(|| percent(rates.failed, rates.calls));
    let cells = [
        format!("{:.1}", rates.calls),
        failed.unwrap_or_else(none),
        rates.latency.map_or_else(none, |it| duration(it.p50)),
        rates.latency.map_or_else(none, |it| duration(it.p99)),
        if causes.is_empty() {
            none()
        } else {
            causes.join(", ")
        },
        client_errors(rates).unwrap_or_else(none),
    ];
    names.into_iter().chain(cells).collect()
}

fn section(names: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Option<String> {
    let rows: Vec<Vec<String>> = rows.collect();
    (!rows.is_empty()).then(|| table::render(&[names, &RATE_COLUMNS].concat(), &rows))
}

fn list(title: &str, lines: impl Iterator<Item = String>) -> Option<String> {
    let lines: String = lines.map(|line| format!("  {}\n", escape(&line))).collect();
    (!lines.is_empty()).then(|| format!("{title}\n{lines}"))
}

fn machine_line(machine: &MachineWorkloads) -> String {
    let describe = |workload: &MachineWorkload| match &workload.processes {
        Some(processes) => format!("{} ({processes})", workload.name),
        None => workload.name.clone(),
    };
    let workloads = Vec::from_iter(machine.workloads.iter().map(describe));
    let names = first_names(&workloads, NAMED_WORKLOADS);

    format!("{} in zone {}: {names}", machine.address, machine.zone)
}

fn machines(top: &Top) -> Option<String> {
    let others = (top.omitted_machines > 0).then(|| {
        let count = top.omitted_machines;
        format!("and {count} more, which `ikadactl inspect machines` lists")
    });

    let lines = top.machines.iter().map(machine_line);
    list("Shared machines:", lines.chain(others))
}

fn plain_text_line(call: &PlainTextCall) -> String {
    let outcome = match (call.outcome, &call.permission) {
        (PlainTextOutcome::Accepted, _) => "accepted".to_owned(),
        (PlainTextOutcome::Allowed, Some(permission)) => format!("allowed by {permission}"),
        (PlainTextOutcome::Allowed, None) => "allowed".to_owned(),
        (PlainTextOutcome::Rejected, Some(permission)) => format!("denied by {permission}"),
        (PlainTextOutcome::Rejected, None) if call.was_rejected => "rejected".to_owned(),
        (PlainTextOutcome::Rejected, None) => "would be rejected".to_owned(),
    };
    format!(
        "{} -> {}/{}:{} at {}: {outcome}; it {}",
        call.caller(),
        call.zone,
        call.service,
        call.port,
        call.proxy,
        last_seen(call)
    )
}

fn plain_text(top: &Top) -> Option<String> {
    let others = (top.omitted_plain_text > 0).then(|| {
        let count = top.omitted_plain_text;
        format!("and {count} more. Raise --limit.")
    });

    let lines = top.plain_text.iter().map(plain_text_line);
    list("Callers in plain text:", lines.chain(others))
}

fn lockout_lines(call: &PlainTextCall, mesh: &str) -> [String; 2] {
    let caller = call.caller();
    let port = format!("{}:{} at {}", call.service, call.port, call.proxy);
    let summary = if call.bypasses {
        format!("{caller} bypasses the sidecar of {port}, which will reject its next connection.")
    } else {
        format!("{caller} has reached {port} in plain text, and is rejected now.")
    };

    let command = allow_command(mesh, &call.service, &call.address, call.port);
    let fix = format!("  Fix: Give it a sidecar, or admit its address with `{command}`.");
    [summary, fix]
}

fn gap(zone: &TopZone) -> Option<String> {
    let coverage = &zone.coverage;
    let why = match () {
        () if zone.remote => "only the global and that zone can read its instances".to_owned(),
        () if coverage.proxies > 0 && !coverage.connected => format!(
            "it is offline, so its {} proxies were not read",
            coverage.proxies
        ),
        () if coverage.truncated > 0 => format!(
            "{} proxies call so many services that only the most called are counted",
            coverage.truncated
        ),
        () => return None,
    };
    Some(format!("zone {}: {why}", coverage.name))
}

/// Says whose calls to the outside the rows may lack.
fn unseen_outside(top: &Top) -> Option<String> {
    let count: usize = top.zones.iter().map(|zone| zone.coverage.mesh_scope).sum();
    (count > 0).then(|| {
        format!(
            "Calls to the outside are not known for {count} of the proxies. They bypass those \
             sidecars, unless a policy restricts them.\n"
        )
    })
}

fn headline(top: &Top, mesh: &str) -> String {
    let zones = || top.zones.iter().map(|zone| &zone.coverage);
    let read: usize = zones().map(|zone| zone.read).sum();
    let all: usize = zones().map(|zone| zone.proxies).sum();
    let mut text = format!(
        "Mesh {}: {read} of {all} proxies, over the last {:.0} s.\n",
        escape(mesh),
        top.window_seconds
    );
    if top.pending > 0 {
        text += &format!(
            "The others stand for the {} without rates so far. Pass --wait 10s to include more.\n",
            top.pending
        );
    }
    if top.services.is_empty() && top.instances.is_empty() {
        text += if read == 0 && all > 0 {
            "No proxy has given rates, so the calls are unknown.\n"
        } else if top.plain_text.is_empty() {
            "No call was seen.\n"
        } else {
            "No call has a rate.\n"
        };
    }
    text
}

/// All tables, with an empty line between them.
pub(super) fn render(top: &Top, mesh: &str) -> String {
    let services = top.services.iter();
    let services = services.map(|it| row([named(&it.service)], &it.rates));
    let clients = top.clients.iter();
    let clients = clients.map(|it| row([named(&it.client), named(&it.service)], &it.rates));
    let instances = top.instances.iter().map(|it| {
        let names = [it.name.clone(), named(&it.service), it.address.clone()];
        row(names, &it.rates)
    });
    let zones = top.zones.iter().flat_map(|zone| {
        let sides = [("sends", &zone.sent), ("receives", &zone.received)].into_iter();
        let active = sides.filter(|(_, rates)| rates.calls > 0.0 || !rates.failures.is_empty());
        active.map(|(side, rates)| row([format!("{} {side}", zone.coverage.name)], rates))
    });

    let incidents = top
        .incidents
        .iter()
        .flat_map(|it| incident_lines(it, top.time));
    let lockouts = top.plain_text.iter().filter(|call| is_locked_out(call));
    let lockouts = lockouts.flat_map(|call| lockout_lines(call, mesh));
    let silent = top.silent.iter().map(|it| {
        let proxy = kind_and_name(&it.proxy);
        format!("{proxy} in zone {}: {}", it.zone, it.reason)
    });
    let omitted = || format!("{} more rows are left out. Raise --limit.\n", top.omitted);
    let sections = [
        Some(headline(top, mesh)),
        section(&["SERVICE"], services),
        section(&["CLIENT", "SERVICE"], clients),
        section(&["INSTANCE", "SERVICE", "ADDRESS"], instances),
        section(&["ZONE"], zones),
        machines(top),
        plain_text(top),
        (top.omitted > 0).then(omitted),
        unseen_outside(top),
        list("What is wrong:", incidents.chain(lockouts)),
        list(
            "Not read, or not ready:",
            top.zones.iter().filter_map(gap).chain(silent),
        ),
    ];
    Vec::from_iter(sections.into_iter().flatten()).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn rejected(address: &str, accepted: u64) -> PlainTextCall {
        let call = json!({"service": "db", "proxy": "db-1", "zone": "east", "port": 5432,
            "address": address, "workloads": [], "outcome": "rejected", "secondsAgo": 0,
            "wasRejected": true, "bypasses": false, "accepted": accepted, "rejected": 3});
        serde_json::from_value(call).unwrap()
    }

    #[test]
    fn only_a_rejected_caller_that_has_reached_its_service_is_wrong() {
        let top = Top {
            plain_text: vec![rejected("10.0.0.9", 7), rejected("10.6.6.6", 0)],
            ..Top::default()
        };

        let text = render(&top, "shop");

        let (listed, wrong) = text.split_once("What is wrong:").unwrap();
        assert!(listed.contains("10.6.6.6 -> east/db:5432 at db-1: rejected; it is calling now"));
        assert!(wrong.contains("`ikadactl adopt allow db 10.0.0.9 --port 5432 --mesh shop`"));
        assert!(!wrong.contains("10.6.6.6"));
    }
}
