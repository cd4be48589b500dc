//! `zone`: the life of a zone among others.

mod args;
mod consent;
mod diff;
mod join;
mod own_policies;
mod plan;
mod probe;
mod recover;

pub use args::Zone;

use crate::{
    cli::{Format, Root},
    client::Client,
    inspect::{check, links},
    output,
};
use anyhow::Result;
use args::{Consent, What};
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
        What::Confirm { zone, consent } => recover::confirm(client, zone.as_deref(), *consent).await,
        What::Diff(global) => recover::show_diff(root, client, global).await,
        What::RestoreGlobal(args) => recover::restore_global(root, client, args).await,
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
    consent.ask(&format!("Zone {name:?} will stop syncing with the global and the other zones. Leave?"))?;
    client.call(Method::POST, "/zone/leave", Some(&json!({}))).await?.ok()?;
    output::line(&format!(
        "Zone {name:?} stands alone. It keeps its meshes, keys and policies, and what it last heard of other zones; all of it can be changed here.\n\
         Other zones call it until it is deleted on the global: ikadactl delete zone {name}"
    ))
}
