//! Asks the control plane what a change would do, and describes the impact on proxies. `diff` and
//! `convert` share it.

use crate::base::{
    batch, client::Client, drains, fields::hide_keys, output::first_names, progress::Step,
};
use ikada_api_types::explain::{
    AffectedProxy, EnvoyChange, EnvoyOutcome, Impact, PermissionChange, PlainTextChange,
    PlainTextEffect, Preview, PreviewRequest, Verdict,
};
use ikada_api_types::{findings::PreviewFindings, unreachable::UnreachableCall};
use ikada_traffic::plain_text::last_seen;
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Write};

/// A change that exceeds one write is shown too, with a warning.
pub const PREVIEW_PATH: &str = "/_preview?inParts=true";
/// Without `--full`, this many groups of proxies, changes of a group, fields of a change and names
/// of a group are shown.
const SHOWN: usize = 10;
/// Without `--full`, a value is cut after this many characters.
const VALUE_WIDTH: usize = 100;

/// Asks the control plane what a change would do.
///
/// # Errors
/// The call fails, or the control plane would reject the change.
pub async fn preview(
    client: &Client,
    request: &PreviewRequest<impl Serialize>,
) -> anyhow::Result<Preview> {
    let _step = Step::new("Waiting for the preview");
    batch::post(client, PREVIEW_PATH, request).await
}

/// Removes the keys from an impact, because the output often goes into the log of a CI job.
pub fn hide_keys_of(impact: &mut Impact) {
    for change in &mut impact.changes {
        let fields = change
            .fields
            .iter_mut()
            .flatten()
            .flat_map(|field| [&mut field.before, &mut field.after]);
        let traffic = change
            .traffic
            .iter_mut()
            .flatten()
            .flat_map(|field| [&mut field.before, &mut field.after]);
        for value in fields.chain(traffic).flatten() {
            hide_keys(value);
        }
    }
}

/// The impact of a change, for people. Proxies with the same changes are shown together.
///
/// # Errors
/// Writing to a string does not fail.
pub fn impact_text(impact: &Impact, full: bool) -> Result<String, std::fmt::Error> {
    let limit = if full { usize::MAX } else { SHOWN };
    let mut out = String::new();
    writeln!(
        out,
        "The configuration of {} of {} proxies would change.",
        impact.proxies.len(),
        impact.checked
    )?;
    let failing = impact
        .proxies
        .iter()
        .filter(|it| it.error.is_some())
        .count();
    if failing > 0 {
        writeln!(out, "For {failing} of them it could not be generated.")?;
    }

    // An outage or a denial matters more than the fields of a change, so they come first, and more
    // of them are shown.
    write_affected_calls(&mut out, impact, limit.saturating_mul(SHOWN))?;
    let drains = drains::lines(impact, limit);
    if !drains.is_empty() {
        writeln!(
            out,
            "\nThese proxies would drain connections, and then close them:"
        )?;
        drains
            .iter()
            .try_for_each(|line| writeln!(out, "  {line}"))?;
    }

    write_envoy_changes(&mut out, impact, limit)?;
    Ok(out)
}

fn write_affected_calls(out: &mut String, impact: &Impact, limit: usize) -> std::fmt::Result {
    match impact.lost_calls() {
        PreviewFindings::Complete([]) => writeln!(out, "\nNo call would become unreachable.")?,
        calls => {
            let claim = "calls would become unreachable";
            let lines = calls.at_least().iter().map(unreachable_text);
            write_calls(out, claim, lines, limit)?;
            write_unknown(out, claim, &calls)?;
        }
    }
    write_plain_text(out, impact, limit)?;
    match impact.changed_permissions() {
        PreviewFindings::Complete([]) => writeln!(out, "\nNo permission would change.")?,
        PreviewFindings::Skipped => {
            writeln!(out, "\nNo permission would change at these proxies.")?;
        }
        calls => {
            let claim = "permissions would change";
            write_permissions(out, claim, calls.at_least(), limit)?;
            write_unknown(out, claim, &calls)?;
        }
    }
    Ok(())
}

/// The callers that are locked out are among the unreachable calls.
fn write_plain_text(out: &mut String, impact: &Impact, limit: usize) -> std::fmt::Result {
    let claims = [
        (
            PlainTextEffect::ProbablyJoined,
            "callers in plain text would be rejected, but have probably joined since",
        ),
        (
            PlainTextEffect::Allowed,
            "callers in plain text would be allowed by their addresses",
        ),
    ];
    for (effect, claim) in claims {
        let callers = impact.plain_text.iter().filter(|it| it.effect == effect);
        let lines = Vec::from_iter(callers.map(plain_text_line));
        write_calls(out, claim, lines.into_iter(), limit)?;
    }

    match impact.omitted_plain_text {
        0 => Ok(()),
        more => writeln!(out, "\n{more} more callers in plain text are affected."),
    }
}

/// One caller in plain text, its destination, and when it was seen.
pub fn plain_text_line(PlainTextChange { mesh, call, .. }: &PlainTextChange) -> String {
    format!(
        "{} -> {}:{} at {} in mesh {mesh}: it {}",
        call.caller(),
        call.service,
        call.port,
        call.proxy,
        last_seen(call)
    )
}

fn write_envoy_changes(out: &mut String, impact: &Impact, limit: usize) -> std::fmt::Result {
    // Failures come first, so that the limit does not hide them.
    let mut groups: BTreeMap<_, Vec<&AffectedProxy>> = BTreeMap::new();
    impact.proxies.iter().for_each(|p| {
        groups
            .entry((p.error.is_none(), p.error.as_deref(), p.changes.as_slice()))
            .or_default()
            .push(p)
    });
    let has_zones = impact
        .proxies
        .iter()
        .any(|proxy| proxy.zone != impact.proxies[0].zone);
    for ((_, error, changes), proxies) in groups.iter().take(limit) {
        let name = |p: &&AffectedProxy| {
            if has_zones {
                format!("{}/{}", p.zone, p.id.name)
            } else {
                p.id.name.clone()
            }
        };
        let names = first_names(proxies.iter().map(name), limit);
        let shown = proxies
            .iter()
            .find_map(|proxy| proxy.same_as.as_ref())
            .map(|name| format!(" (shown for {name})"))
            .unwrap_or_default();
        writeln!(out, "\n{names}{shown}:")?;
        error.iter().try_for_each(|error| {
            writeln!(out, "  ! The configuration could not be generated: {error}")
        })?;
        changes
            .iter()
            .take(limit)
            .filter_map(|index| impact.changes.get(*index))
            .try_for_each(|change| write_change(out, change, limit))?;
        write_rest(out, "  ", changes.len(), limit, "Envoy resources")?;
    }
    write_rest(out, "\n", groups.len(), limit, "groups of proxies")
}

fn write_calls(
    out: &mut String,
    claim: &str,
    lines: impl ExactSizeIterator<Item = String>,
    limit: usize,
) -> std::fmt::Result {
    let total = lines.len();
    if total > 0 {
        writeln!(out, "\nThese {claim}:")?;
    }
    for line in lines.take(limit) {
        writeln!(out, "  {line}")?;
    }
    write_rest(out, "  ", total, limit, "calls")
}

/// A list that is cut begins with the calls that may become allowed, as nobody notices those later.
fn write_permissions(
    out: &mut String,
    claim: &str,
    changes: &[PermissionChange],
    limit: usize,
) -> std::fmt::Result {
    if changes.len() <= limit {
        return write_calls(out, claim, changes.iter().map(permission_text), limit);
    }

    let mut sorted = Vec::from_iter(changes);
    sorted.sort_by_key(|it| (it.after == Verdict::Denied, it.after));
    write_calls(
        out,
        claim,
        sorted.iter().copied().map(permission_text),
        limit,
    )?;

    let groups = sorted.chunk_by(|a, b| a.after == b.after);
    let counts = groups.map(|all| format!("{} {}", all.len(), verdict_text(all[0].after)));
    writeln!(out, "  In all: {}.", Vec::from_iter(counts).join(", "))
}

fn verdict_text(verdict: Verdict) -> String {
    match verdict {
        Verdict::Depends => "conditional".to_owned(),
        other => format!("{other:?}").to_lowercase(),
    }
}

/// Says why a claim may hold for more calls than were found.
fn write_unknown<T>(
    out: &mut String,
    claim: &str,
    findings: &PreviewFindings<'_, T>,
) -> std::fmt::Result {
    let found = findings.at_least();
    let reasons = match findings {
        PreviewFindings::Complete(_) => return Ok(()),
        PreviewFindings::Incomplete { reasons, .. } => reasons.join("\n  "),
        PreviewFindings::Skipped => "The control plane has not looked for them.".to_owned(),
    };
    let other = if found.is_empty() { "" } else { "other " };
    writeln!(out, "\nIt is unknown whether {other}{claim}:\n  {reasons}")
}

fn unreachable_text(call: &UnreachableCall) -> String {
    let request = call
        .request
        .as_ref()
        .map(|request| format!(", such as {request}"));
    let share = if call.partly { "Some calls fail. " } else { "" };
    format!(
        "{} in zone {} -> {} in mesh {}{}: {share}{}",
        call.client,
        call.zone,
        call.destination,
        call.mesh,
        request.unwrap_or_default(),
        call.reason
    )
}

fn permission_text(p: &PermissionChange) -> String {
    let verdicts = match (p.before, p.after) {
        (Verdict::Depends, Verdict::Depends) => "the conditions change".to_owned(),
        (before, after) => format!("{} now, then {}", verdict_text(before), verdict_text(after)),
    };
    let example = p.example.as_ref().map(|it| {
        format!(
            ", so that {} {} is {}",
            it.method,
            it.path,
            if it.allowed { "allowed" } else { "denied" }
        )
    });
    let proxies = if p.client_proxy.is_empty() {
        "the client has no Dataplane here".to_owned()
    } else {
        format!(
            "such as {} to {}",
            p.client_proxy,
            p.inbound.trim_matches(['(', ')'])
        )
    };
    let unless = if p.permissive {
        "; mTLS is permissive, so calls without it are not checked"
    } else {
        ""
    };
    format!(
        "{} -> {} in mesh {}: {verdicts}{} ({proxies}){unless}",
        p.client,
        p.service,
        p.mesh,
        example.unwrap_or_default()
    )
}

fn write_change(out: &mut String, change: &EnvoyChange, limit: usize) -> std::fmt::Result {
    let sign = match change.outcome {
        EnvoyOutcome::Added => '+',
        EnvoyOutcome::Changed => '~',
        EnvoyOutcome::Removed => '-',
    };
    let similar = match change.similar_services {
        0 => String::new(),
        1 => " (and likewise for 1 more service)".to_owned(),
        count => format!(" (and likewise for {count} more services)"),
    };
    writeln!(out, "  {sign} {} {}{similar}", change.kind, change.name)?;

    let value = |value: &Option<Value>| {
        let text = value.as_ref().map_or("(none)".to_owned(), Value::to_string);
        let cut = text
            .char_indices()
            .nth(VALUE_WIDTH)
            .filter(|_| limit < usize::MAX);
        cut.map_or_else(|| text.clone(), |(at, _)| format!("{}...", &text[..at]))
    };
    let fields = change.fields.as_deref().unwrap_or_default();
    fields.iter().take(limit).try_for_each(|f| {
        writeln!(
            out,
            "      {}: {} -> {}",
            f.path,
            value(&f.before),
            value(&f.after)
        )
    })?;
    write_rest(out, "      ", fields.len(), limit, "fields")
}

fn write_rest(
    out: &mut String,
    indent: &str,
    total: usize,
    limit: usize,
    what: &str,
) -> std::fmt::Result {
    if total > limit {
        writeln!(
            out,
            "{indent}... and {} more {what}. Add --full to see them.",
            total - limit
        )
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn callers_in_plain_text_are_listed_by_their_effect() {
        let caller = |effect: &str, address: &str, workloads: &[&str]| {
            let call = json!({"service": "db", "proxy": "db-1", "zone": "east", "port": 5432,
                "address": address, "workloads": workloads, "outcome": "rejected",
                "secondsAgo": 180_000, "wasRejected": false, "bypasses": false, "accepted": 1,
                "rejected": 0});
            serde_json::from_value(json!({"mesh": "m", "effect": effect, "call": call})).unwrap()
        };
        let impact = Impact {
            plain_text: vec![
                caller("probablyJoined", "10.0.0.1", &["web"]),
                caller("allowed", "10.0.0.9", &[]),
            ],
            ..Impact::unchanged()
        };

        let text = impact_text(&impact, false).unwrap();

        assert!(text.contains(
            "have probably joined since:\n  10.0.0.1 (the machine of web) -> db:5432 at db-1 in \
             mesh m: it last called 2d ago\n"
        ));
        assert!(text.contains("allowed by their addresses:\n  10.0.0.9 -> db:5432"));
    }

    #[test]
    fn a_change_of_a_large_mesh_has_a_short_text() {
        let proxy = json!({"type": "Dataplane", "mesh": "m", "name": "web", "zone": "east",
            "changes": [0]});
        let change = json!({"type": "Cluster", "name": "api", "outcome": "changed",
            "similarServices": 9999});
        let denial = json!({"mesh": "m", "client": "web", "service": "api", "before": "allowed",
            "after": "denied", "clientProxy": "web", "inbound": "api:80"});
        let mut impact = Impact {
            proxies: vec![serde_json::from_value(proxy).unwrap(); 30_000],
            changes: vec![serde_json::from_value(change).unwrap()],
            permissions: vec![serde_json::from_value(denial).unwrap(); 1000],
            ..Impact::default()
        };
        impact.permissions[999].before = Verdict::Denied;
        impact.permissions[999].after = Verdict::Allowed;

        let text = impact_text(&impact.concluded(), false).unwrap();

        assert!(text.contains("web and 29990 more:"));
        assert!(text.contains("~ Cluster api (and likewise for 9999 more services)"));
        assert!(text.contains("denied now, then allowed"));
        assert!(text.contains("In all: 1 allowed, 999 denied."));
        assert!(text.contains("... and 900 more calls."));
        assert!(text.contains("It is unknown whether calls would become unreachable"));
        assert!(text.find("become unreachable") < text.find("~ Cluster"));
        assert!(text.find("In all:") < text.find("~ Cluster"));
        assert!(text.lines().count() < 120);
    }
}
