//! `zone`: the life of a zone among others.

mod args;
mod consent;
mod join;
mod own_policies;
mod plan;
mod probe;

pub use args::Zone;

use crate::{
    cli::{Format, Root},
    client::{Client, item},
    inspect::{check, links},
    output,
};
use anyhow::{Result, ensure};
use args::{Consent, What};
use ikada_model::Kind;
use reqwest::Method;
use serde_json::{Value, json};
use std::process::ExitCode;

/// `ikadactl zone`.
///
/// # Errors
/// A call fails or is refused, or consent is not given.
pub async fn run(root: &Root, args: &Zone) -> Result<ExitCode> {
    let client = &Client::new(root)?;
    let done = match &args.what {
        What::Status { check: is_check, output } => {
            let status = join::status(client).await?;
            print_status(&status, output.output)?;
            return Ok(if *is_check { check(&[status]) } else { ExitCode::SUCCESS });
        }
        What::Join(args) => join::run(root, client, args).await,
        What::Leave(consent) => leave(client, *consent).await,
        What::Confirm { zone, consent } => confirm(client, zone.as_deref(), *consent).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn print_status(status: &Value, format: Format) -> Result<()> {
    let state = match status["state"].as_str() {
        Some("member") => "is a member of a global",
        Some("waiting") => {
            "has a global in its configuration and meshes of its own: it does not sync until it joins (see `ikadactl zone join --help`)"
        }
        Some("left") => "has left its global and stands alone, whatever its configuration says",
        _ => "stands alone",
    };
    let has_lost_its_address = status["state"] == "standalone" && status["zoneInsight"]["sync"]["error"].is_string();
    let link = if status["state"] == "member" || has_lost_its_address { links(std::slice::from_ref(status)) } else { String::new() };
    match format {
        Format::Table => output::write(format!("Zone {} {state}.\n{link}", status["name"]).as_bytes()),
        Format::Yaml => output::write(output::yaml(status)?.as_bytes()),
        Format::Json => output::line(&output::pretty_json(&status.to_string())),
    }
}

async fn leave(client: &Client, consent: Consent) -> Result<()> {
    let status = join::status(client).await?;
    let name = status["name"].as_str().unwrap_or_default();
    if status["state"] == "standalone" {
        return print_status(&status, Format::Table);
    }
    consent.ask(&format!("Zone {name:?} will hear nothing more of the global and the other zones. Leave?"))?;
    client.call(Method::POST, "/zone/leave", Some(&json!({}))).await?.ok()?;
    output::line(&format!(
        "Zone {name:?} stands alone. It keeps its meshes, keys and policies, and what it last heard of other zones; all of it can be changed here.\n\
         Other zones call it until it is deleted on the global: ikadactl delete zone {name}"
    ))
}

async fn confirm(client: &Client, zone: Option<&str>, consent: Consent) -> Result<()> {
    let path = zone.map_or_else(|| "/zone".to_owned(), |zone| format!("{}/_overview", item(Kind::Zone, "", zone)));
    let shown = client.get(&path).await?;
    ensure!(shown.status != reqwest::StatusCode::BAD_REQUEST, "on a global control plane the zone has to be named: ikadactl zone confirm ZONE");
    let shown = shown.ok()?.json()?;
    let held = &shown["zoneInsight"]["sync"]["held"];
    output::write(links(std::slice::from_ref(&shown)).trim_start().as_bytes())?;
    let is_withheld = shown["zoneInsight"]["sync"]["withheld"].is_string();
    let (mut effects, mut request) = (Vec::new(), json!({"zone": zone, "held": held}));
    if is_withheld {
        consent.ask("Take this control plane as it is? Every Kuma that is linked to it deletes what is missing here.")?;
        request["release"] = true.into();
        effects.push("every Kuma is sent what this control plane has");
    }
    if !is_withheld || !held.is_null() {
        consent.ask("Take the other side as it is? What it lacks is deleted here, and a global's meshes, keys and policies replace the zone's.")?;
        effects.push("what the other side no longer has is deleted here, and its versions are taken");
    }
    client.call(Method::POST, "/zone/confirm", Some(&request)).await?.ok()?;
    output::line(&format!("Confirmed: {}.", effects.join("; ")))
}
