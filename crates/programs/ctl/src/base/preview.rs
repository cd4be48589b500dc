//! Asks the control plane what a change would do, and describes the impact on proxies. `diff` and
//! `convert` share it.

use crate::base::{batch, client::Client, drains, fields::hide_keys};
use ikada_api_types::explain::{
    AffectedProxy, EnvoyChange, EnvoyOutcome, Impact, PermissionChange, Preview, PreviewRequest,
    Verdict,
};
use ikada_api_types::unreachable::{UnreachableCall, UnreachableCalls};
use reqwest::Method;
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Write};

/// Without `--full`, this many groups of proxies, changes of a group, fields of a change and names
/// of a group are shown.
const SHOWN: usize = 10;
/// Without `--full`, a value is cut after this many characters.
const VALUE_WIDTH: usize = 100;

/// Asks the control plane what a change would do.
///
/// # Errors
/// The call fails, or the control plane would reject the change.
pub async fn preview(client: &Client, request: &PreviewRequest) -> anyhow::Result<Preview> {
    let mut preview: Preview = batch::call(
        client,
        Method::POST,
        "/_preview",
        Some(&serde_json::to_value(request)?),
    )
    .await?;
    let impact = &mut preview.impact;
    if impact.evaluated == 0 && !impact.proxies.is_empty() {
        impact.incomplete.push(
            "This control plane is an earlier version, which overlooks changes by path or method."
                .to_owned(),
        );
    }
    Ok(preview)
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
        let names: Vec<String> = proxies.iter().take(limit).map(name).collect();
        let others = if proxies.len() > limit {
            format!(" and {} more", proxies.len() - limit)
        } else {
            String::new()
        };
        let shown = proxies
            .iter()
            .find_map(|proxy| proxy.same_as.as_ref())
            .map(|name| format!(" (shown for {name})"))
            .unwrap_or_default();
        writeln!(out, "\n{}{others}{shown}:", names.join(", "))?;
        error.iter().try_for_each(|error| {
            writeln!(out, "  ! The configuration could not be generated: {error}")
        })?;
        changes
            .iter()
            .take(limit)
            .filter_map(|index| impact.changes.get(*index))
            .try_for_each(|change| write_change(&mut out, change, limit))?;
        write_rest(&mut out, "  ", changes.len(), limit, "Envoy resources")?;
    }
    write_rest(&mut out, "\n", groups.len(), limit, "groups of proxies")?;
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
    if let Some(unreachable) = &impact.unreachable {
        write_unreachable(&mut out, unreachable, limit)?;
    }
    match (impact.permissions.is_empty(), impact.incomplete.is_empty()) {
        (true, true) => writeln!(out, "\nNo permission would change.")?,
        (true, false) => {}
        (false, _) => writeln!(out, "\nThese permissions would change:")?,
    }
    impact
        .permissions
        .iter()
        .try_for_each(|change| writeln!(out, "  {}", permission_text(change)))?;
    if !impact.incomplete.is_empty() {
        writeln!(
            out,
            "\nIt is unknown whether {}permissions would change:",
            if impact.permissions.is_empty() {
                ""
            } else {
                "other "
            }
        )?;
    }
    impact
        .incomplete
        .iter()
        .try_for_each(|reason| writeln!(out, "  {reason}"))?;
    Ok(out)
}

fn write_unreachable(out: &mut String, found: &UnreachableCalls, limit: usize) -> std::fmt::Result {
    if found.is_none() {
        return writeln!(out, "\nNo call would become unreachable.");
    }
    if !found.calls.is_empty() {
        writeln!(out, "\nThese calls would become unreachable:")?;
    }
    // An outage matters more than the fields of a change, so more of it is shown.
    let limit = limit.saturating_mul(SHOWN);
    for call in found.calls.iter().take(limit) {
        writeln!(out, "  {}", unreachable_text(call))?;
    }
    write_rest(out, "  ", found.calls.len(), limit, "calls")?;
    if !found.incomplete.is_empty() {
        let other = if found.calls.is_empty() { "" } else { "other " };
        writeln!(
            out,
            "\nIt is unknown whether {other}calls would become unreachable:"
        )?;
    }
    found
        .incomplete
        .iter()
        .try_for_each(|reason| writeln!(out, "  {reason}"))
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
        (before, after) => format!("{before:?} now, then {after:?}")
            .to_lowercase()
            .replace("depends", "conditional"),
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
    writeln!(out, "  {sign} {} {}", change.kind, change.name)?;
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
