//! `convert`: rewrites the legacy policies of a mesh as targetRef policies, and shows what that would change.

mod draft;
mod plan;
mod routes;
#[cfg(test)]
mod tests;

use crate::base::{
    args::Root,
    batch::{self, WriteFlags},
    client::Client,
    inventory, output,
    preview::{impact_text, preview},
};
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use ikada_api_types::{batch::BatchRequest, explain::PreviewRequest};
use ikada_model::{Kind, Mesh, Resource, rest};
use plan::{Plan, SUCCESSORS};

/// `convert`.
#[derive(Debug, Args)]
#[command(after_help = "The new policies go to standard output. The report goes to standard error: what stays and why, and how the Envoy
configuration of each proxy would change. Nothing is written without --apply.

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
    /// Only print the new policies and what stays. This also works with a Kuma control plane
    #[arg(long, conflicts_with_all = ["apply", "full"])]
    dry_run: bool,
    #[command(flatten)]
    write: WriteFlags,
}

async fn read(client: &Client, kind: Kind, mesh: &str) -> Result<Vec<Resource>> {
    let items = inventory::list(client, kind, mesh).await?.unwrap_or_default();
    items.iter().map(|item| rest::from_value_verbatim(item).map_err(|why| anyhow!("cannot read a {kind}: {why}"))).collect()
}

async fn plan(client: &Client, name: &str) -> Result<Plan> {
    let meshes = read(client, Kind::Mesh, "").await?;
    let mesh = meshes.iter().find(|mesh| mesh.name() == name).and_then(|mesh| mesh.view::<Mesh>());
    let mesh = mesh.with_context(|| format!("there is no mesh {name:?}"))?;
    let mut all = Vec::new();
    for kind in SUCCESSORS.into_iter().flat_map(|(old, new)| [old, new]).chain([Kind::ExternalService, Kind::VirtualOutbound, Kind::MeshGateway]) {
        all.extend(read(client, kind, name).await?);
    }
    // The inbounds tell whether a route is for HTTP or for TCP.
    if all.iter().any(|resource| resource.kind() == Kind::TrafficRoute) {
        all.extend(read(client, Kind::Dataplane, name).await?);
    }
    Ok(Plan::of(mesh, &all))
}

fn report(text: &str) {
    output::note(format_args!("{}\n", output::shown(text)));
}

/// `ikadactl convert`.
///
/// # Errors
/// A list cannot be read, the control plane rejects the change, or `--apply` would change a permission.
pub async fn run(root: &Root, args: &Convert) -> Result<()> {
    ensure!(args.apply || !args.write.wait, "--wait needs --apply");
    let client = Client::new(root)?;
    let plan = plan(&client, &args.mesh).await?;
    if !args.apply {
        let documents: Vec<String> = plan.created.iter().map(output::resource_yaml).collect::<Result<_>>()?;
        output::write(documents.join("---\n").as_bytes())?;
    }
    report(&plan.to_string());
    if args.dry_run || plan.deleted.is_empty() {
        return Ok(());
    }
    let message = args.write.message.clone().unwrap_or_else(|| "Convert legacy policies".to_owned());
    let request = BatchRequest { resources: plan.created, delete: plan.deleted, message, ..Default::default() };
    let impact = preview(&client, &PreviewRequest { batch: Some(request.clone()), ..Default::default() }).await?.impact;
    report(&impact_text(&impact, args.full)?);
    if !args.apply {
        report("Nothing was written. Add --apply to make this change.");
        return Ok(());
    }
    ensure!(impact.proxies.iter().all(|proxy| proxy.error.is_none()), "nothing was written, because some proxies could not be configured");
    ensure!(
        args.accept_permission_changes || (impact.permissions.is_empty() && impact.incomplete.is_empty()),
        "nothing was written, because permissions would change or could not all be compared. Add --accept-permission-changes to write anyway"
    );
    batch::write(&client, "/_batch", &request, false, &args.write).await
}
