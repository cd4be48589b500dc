//! `describe`: a resource, the proxies that it affects, and its latest changes.

use crate::base::{
    args::{Root, types},
    client::{Client, encode},
    effect::{can_be_idle, effect},
    fields::without_read_only_fields,
    lenient,
    names::{fetch, subject},
    output,
    pages::page,
    table,
};
use anyhow::{Context, Result};
use clap::Args;
use ikada_api_types::history::HistoryPage;
use ikada_model::Kind;
use serde::Deserialize;
use serde_json::Value;
use std::fmt::Write;

/// The proxies and the changes that are listed.
const LISTED: u32 = 10;

/// `describe`.
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  ikadactl describe meshtimeout slow\n  ikadactl describe meshservice/web -m demo\n\n{}", types()))]
pub struct Describe {
    /// Type, or TYPE/NAME
    #[arg(value_name = "TYPE")]
    pub kind: String,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a
    /// zone
    pub name: Option<String>,
    /// Mesh of the resource
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
}

/// The fields that resources of all kinds have.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    name: Option<String>,
    mesh: Option<String>,
    creation_time: Option<String>,
    modification_time: Option<String>,
    labels: Value,
    status: Value,
}

/// Appends a part. One that cannot be read says so, and does not hide the others.
fn section(out: &mut String, title: &str, body: Result<String>) -> std::fmt::Result {
    writeln!(out, "\n{title}:")?;
    let body = body.unwrap_or_else(|e| format!("unknown: {e:#}"));
    if body.is_empty() {
        writeln!(out, "  none")
    } else {
        body.lines().try_for_each(|line| writeln!(out, "  {line}"))
    }
}

async fn proxies(client: &Client, path: &str) -> Result<String> {
    let found = page(client, path, Some(LISTED), None).await?;
    let mut lines = Vec::new();
    for item in &found.items {
        lines.extend(lenient::read::<Envelope>(&serde_json::from_str(item.get())?).name);
    }
    let more = found.total.saturating_sub(lines.len() as u64);
    lines.extend((more > 0).then(|| format!("and {more} more")));
    Ok(lines.join("\n"))
}

async fn warnings(client: &Client, path: &str) -> Result<String> {
    let effect = effect(client, path).await?;
    Ok(effect
        .message
        .map(|why| format!("It has no effect now: {why}"))
        .into_iter()
        .chain(effect.warnings)
        .collect::<Vec<_>>()
        .join("\n"))
}

async fn changes(client: &Client, kind: Kind, resource: &Envelope) -> Result<String> {
    let filters = [("mesh", &resource.mesh), ("name", &resource.name)].map(|(field, value)| {
        value
            .as_deref()
            .map(|value| format!("&{field}={}", encode(value)))
            .unwrap_or_default()
    });
    let page: HistoryPage = client
        .read(&format!(
            "/_history?size={LISTED}&content=false&type={kind}{}",
            filters.concat()
        ))
        .await?;
    Ok(if page.items.is_empty() {
        String::new()
    } else {
        crate::history::table_of(&page.items)
    })
}

async fn connection(client: &Client, path: &str) -> Result<String> {
    let overview: ikada_api_types::overview::Overview =
        client.read(&format!("{path}/_overview")).await?;
    let state = if overview.insight.is_online() {
        "A stream is open."
    } else {
        "No stream is open."
    };
    Ok([state.to_owned()]
        .into_iter()
        .chain(overview.insight.last_error)
        .chain(overview.insight.warnings)
        .collect::<Vec<_>>()
        .join("\n"))
}

/// `ikadactl describe`.
///
/// # Errors
/// The type or the resource does not exist, or it cannot be read.
pub async fn run(root: &Root, args: &Describe) -> Result<()> {
    let (kind, name) = subject(&args.kind, args.name.as_deref())?;
    let client = Client::new(root)?;
    let (path, answer) = fetch(
        &client,
        kind,
        &args.mesh,
        name.context("name a resource, as in `describe meshtimeout slow`")?,
    )
    .await?;
    let document = answer.json()?;
    let resource: Envelope = lenient::read(&document);
    let head = [
        ("Name", &resource.name),
        ("Mesh", &resource.mesh),
        ("Created", &resource.creation_time),
        ("Modified", &resource.modification_time),
    ];
    let rows: Vec<_> = head
        .iter()
        .filter_map(|(title, field)| Some(vec![format!("{title}:"), field.as_deref()?.to_owned()]))
        .collect();
    let mut out = table::render(&["Type:", kind.name()], &rows);

    let mut content = without_read_only_fields(document);
    content.as_object_mut().into_iter().for_each(|fields| {
        fields.retain(|name, _| !["type", "mesh", "name", "labels"].contains(&name.as_str()))
    });
    if matches!(kind, Kind::Secret | Kind::GlobalSecret) {
        content["data"] = "(`get -o yaml` shows it)".into();
    }
    for (title, part) in [
        ("Labels", &resource.labels),
        ("Spec", content.get("spec").unwrap_or(&content)),
        ("Status", &resource.status),
    ] {
        if part.as_object().is_some_and(|fields| !fields.is_empty()) {
            section(&mut out, title, output::yaml(part))?;
        }
    }
    if can_be_idle(kind) {
        section(&mut out, "Warnings", warnings(&client, &path).await)?;
    }
    let selected = match kind {
        Kind::MeshService => Some("_dataplanes"),
        _ => kind
            .is_target_ref_policy()
            .then_some("_resources/dataplanes"),
    };
    if let Some(list) = selected {
        let names = proxies(&client, &format!("{path}/{list}")).await;
        section(&mut out, "Proxies", names)?;
    }
    if matches!(
        kind,
        Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress | Kind::Zone
    ) {
        section(&mut out, "Connection", connection(&client, &path).await)?;
    }
    if ikada_world::versions::is_versioned_kind(kind) {
        section(&mut out, "History", changes(&client, kind, &resource).await)?;
    }
    output::write(out.as_bytes())
}
