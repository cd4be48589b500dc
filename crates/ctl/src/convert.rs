//! `convert`: rewrites the legacy policies of a mesh as targetRef policies, and shows what that would change.

use crate::base::{
    args::Root,
    batch::{self, WriteFlags},
    client::Client,
    inventory, output,
    preview::{hide_keys_of, impact_text, preview},
};
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use ikada_api_types::{
    batch::BatchRequest,
    explain::{Impact, PreviewRequest},
};
use ikada_explain::convert::{self, Plan};
use ikada_model::{Kind, Mesh, Resource, rest};
use std::path::PathBuf;

/// `convert`.
#[derive(Debug, Args)]
#[command(after_help = "The new policies go to standard output. The report goes to standard error: what stays and why, and what each proxy
would do differently. A kind stays if its successors would change traffic. Nothing is written without --apply.

Examples:
  ikadactl convert --mesh shop > policies.yaml
  ikadactl convert --mesh shop --apply --wait")]
pub struct Convert {
    /// The mesh whose policies are converted
    #[arg(short, long, default_value = "default")]
    mesh: String,
    /// Show every change of every proxy, not only the first ones
    #[arg(long)]
    full: bool,
    /// Create the new policies and delete the converted ones, in one atomic write
    #[arg(long)]
    apply: bool,
    /// With --apply, write even if a call would be allowed or denied differently, or if that is not known
    #[arg(long, requires = "apply")]
    accept_permission_changes: bool,
    /// Also convert the kinds whose successors change routes, timeouts, retries or limits
    #[arg(long)]
    accept_traffic_changes: bool,
    /// Also write the report to this file, as JSON
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Only print the new policies and what stays, without comparing traffic. This also works with a Kuma control plane
    #[arg(long, conflicts_with_all = ["apply", "full"])]
    dry_run: bool,
    #[command(flatten)]
    write: WriteFlags,
}

async fn read(client: &Client, kind: Kind, mesh: &str) -> Result<Vec<Resource>> {
    let items = inventory::list(client, kind, mesh).await?.unwrap_or_default();
    items.iter().map(|item| rest::from_value_verbatim(item).map_err(|why| anyhow!("cannot read a {kind}: {why}"))).collect()
}

fn report(text: &str) {
    output::note(format_args!("{}\n", output::shown(text)));
}

/// The plan, and unless `--dry-run` is set, its impact.
async fn plan(client: &Client, args: &Convert) -> Result<(Plan, Option<Impact>)> {
    let meshes = read(client, Kind::Mesh, "").await?;
    let mesh = meshes.iter().find(|mesh| mesh.name() == args.mesh).and_then(|mesh| mesh.view::<Mesh>());
    let mesh = mesh.with_context(|| format!("there is no mesh {:?}", args.mesh))?;
    let mut all = Vec::new();
    for kind in convert::kinds() {
        all.extend(read(client, kind, &args.mesh).await?);
    }
    if args.dry_run {
        return Ok((Plan::of(mesh, &all), None));
    }
    let impact_of = async |batch: BatchRequest| -> Result<Impact> {
        let mut preview = preview(client, &PreviewRequest { batch: Some(batch), ..Default::default() }).await?;
        hide_keys_of(&mut preview.impact);
        Ok(preview.impact)
    };
    let (plan, impact) = convert::verified(mesh, &all, args.accept_traffic_changes, impact_of).await?;
    Ok((plan, Some(impact)))
}

/// `ikadactl convert`.
///
/// # Errors
/// A list cannot be read, the control plane rejects the change, or `--apply` would change a permission.
pub async fn run(root: &Root, args: &Convert) -> Result<()> {
    ensure!(args.apply || !args.write.wait, "--wait needs --apply");
    let client = Client::new(root)?;
    let (plan, impact) = plan(&client, args).await?;
    if !args.apply {
        let documents: Vec<String> = plan.created.iter().map(output::resource_yaml).collect::<Result<_>>()?;
        output::write(documents.join("---\n").as_bytes())?;
    }
    if let Some(path) = &args.report {
        std::fs::write(path, serde_json::to_string_pretty(&plan)? + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    }
    report(&if args.full { format!("{plan:#}") } else { plan.to_string() });
    let Some(impact) = impact else {
        report("Nothing was compared, so it is unknown whether the traffic stays the same.");
        return Ok(());
    };
    if plan.deleted.is_empty() {
        return Ok(());
    }
    report(&impact_text(&impact, args.full)?);
    if !args.apply {
        report("Nothing was written. Add --apply to make this change.");
        return Ok(());
    }
    ensure!(impact.proxies.iter().all(|proxy| proxy.error.is_none()), "nothing was written, because some proxies could not be configured");
    ensure!(
        args.accept_permission_changes || (impact.permissions.is_empty() && impact.incomplete.is_empty()),
        "nothing was written, because permissions would change, or that is unknown. Add --accept-permission-changes to write anyway"
    );
    ensure!(
        args.accept_traffic_changes || impact.incomplete.is_empty(),
        "nothing was written, because it is unknown whether the traffic stays the same. Add --accept-traffic-changes to write anyway"
    );
    let message = args.write.message.clone().unwrap_or_else(|| "Convert legacy policies".to_owned());
    batch::write(&client, "/_batch", &BatchRequest { message, ..plan.batch() }, false, &args.write).await
}
