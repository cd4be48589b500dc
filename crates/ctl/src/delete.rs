//! `delete`.

use crate::base::{
    args::{Root, types},
    client::{Client, kind},
    names::{hint, locate},
    output,
};
use anyhow::bail;
use clap::Args;
use reqwest::Method;
use serde_json::Value;

/// `delete`.
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  ikadactl delete mesh demo\n  ikadactl delete meshtimeout slow -m demo\n\n{}", types()))]
pub struct Delete {
    /// Type, singular or plural: mesh, dataplanes, meshtimeouts, ...
    #[arg(value_name = "TYPE")]
    pub kind: String,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a zone
    pub name: String,
    /// Mesh of the resource
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
}

/// `ikadactl delete`.
///
/// # Errors
/// Unknown type, absent resource, refused deletion.
pub async fn run(root: &Root, args: &Delete) -> anyhow::Result<()> {
    let kind = kind(&args.kind)?;
    let client = Client::new(root)?;
    let answer = client.call(Method::DELETE, &locate(&client, kind, &args.mesh, &args.name).await?, None).await?;
    if answer.is_absent() {
        bail!("there is no {kind} with name {:?}{}", args.name, hint(&client, kind, &args.mesh, &args.name).await);
    }
    let said = answer.ok()?.json().unwrap_or_default();
    said["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str).for_each(output::warn);
    output::line(&format!("deleted {kind} {:?}", args.name))
}
