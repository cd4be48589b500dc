//! `apply`.

mod files;
mod folder;
mod kuma;
mod objects;
mod read;
mod sources;
mod watch;

pub use files::Files;
pub use folder::FolderBatch;
pub use read::{PreparedResource, ValidResource, print_resources};

use crate::base::{
    args::Root,
    batch::{self, PartsFlag, WriteFlags, WriteRoute},
    client::Client,
    consent::ConsentFlags,
};
use anyhow::{Result, anyhow};
use clap::Args;
use ikada_api_types::batch::Prune;
use ikada_cli::Pairs;
use std::{process::ExitCode, time::Duration};

/// `apply`.
#[derive(Debug, Args)]
#[command(
    after_help = "All resources are written, or none of them is. Only Kuma's control plane gets \
                  them one by one.
For a directory, its .yaml, .yml and .json files are applied in name order. \
                  Subdirectories are not read.
A file may hold several documents, or a list as `ikadactl get TYPE -o yaml` prints it.
Resources may be in Kubernetes' form. Other objects, such as Deployments, are skipped.
With -v every document is rendered as a Mustache template first: {{ name }} is HTML-escaped, {{{ \
                  name }}} is not, dotted names nest.
With --watch, the exit code is 2 if the change did harm, and 3 if that is unknown, for example \
                  with too little traffic.

Examples:
  ikadactl apply -f mesh.yaml
  ikadactl apply -f policies/ --wait
  ikadactl apply -f denial.yaml --wait --require-all
  ikadactl apply -f policies/ --watch 2m --rollback-on-error
  ikadactl apply -f policies/ --prune repo=platform --dry-run
  ikadactl apply -f dataplane.yaml -v name=web-1,address=10.0.0.7
  cat mesh.yaml | ikadactl apply -f -"
)]
#[command(mut_arg("dry_run", |flag| flag.help(
    "Let the control plane check the resources and say what would change, and change nothing"
)))]
pub struct Apply {
    /// File, directory, http(s) URL, or - for standard input (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-", required = true)]
    pub file: Vec<String>,
    /// Template variables (repeatable)
    #[arg(short = 'v', long = "var", value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub vars: Vec<Pairs>,
    #[command(flatten)]
    pub consent: ConsentFlags,
    /// Fail if the control plane is Kuma's, which has no atomic writes. --prune, --wait, --watch
    /// and --message imply it
    #[arg(long, conflicts_with = "in_parts")]
    pub atomic: bool,
    #[command(flatten)]
    pub parts: PartsFlag,
    /// Set this label on the resources, and delete those that have it and are not among them. It
    /// fails if one of those is in a mesh that the files do not name
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub prune: Option<Pairs>,
    /// With --prune, also delete in this mesh, which the files no longer name (repeatable)
    #[arg(long, value_name = "MESH", requires = "prune")]
    pub prune_mesh: Vec<String>,
    /// With --prune, also replace resources that have the label with another value
    #[arg(long, requires = "prune")]
    pub take_over: bool,
    #[command(flatten)]
    pub write: WriteFlags,
    /// After the proxies have acknowledged the change, compare the affected calls with the time
    /// before, for this long (up to 1h). The proxies get 2 minutes, unless you add --wait --timeout
    #[arg(long, value_name = "DURATION", value_parser = ikada_cli::duration, conflicts_with_all = ["dry_run", "require_all", "in_parts"])]
    pub watch: Option<Duration>,
    /// With --watch, undo the change if a proxy rejects it or clearly more calls fail
    #[arg(long, requires = "watch")]
    pub rollback_on_error: bool,
    /// Mesh for resources that do not specify one
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
}

impl Apply {
    /// Whether it has only flags that kumactl has too. Then it prints what kumactl would, and works
    /// with Kuma's API.
    fn is_kumactl_command(&self) -> bool {
        !self.atomic
            && self.prune.is_none()
            && self.watch.is_none()
            && !self.write.wait
            && self.write.message.is_none()
            && self.write.preview_id.is_none()
    }
}

/// `ikadactl apply`.
///
/// # Errors
/// A document is wrong, or the control plane rejects the write. Nothing is stored then, except by
/// Kuma's control plane, or if a later part of `--in-parts` fails.
pub async fn run(root: &Root, args: &Apply) -> Result<ExitCode> {
    let files = Files::open(Some(root), &args.file, &args.vars, &args.mesh).await?;
    let client = files.or_mistakes(Client::new(root)).await?;
    if args.is_kumactl_command()
        && !files
            .or_mistakes(batch::is_supported(&client).await)
            .await?
    {
        let resources = files.all().await?;
        if args.consent.dry_run {
            kuma::dry_run(&resources)?;
        } else {
            kuma::write_one_by_one(&client, &resources).await?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    let named = &args.prune_mesh;
    let prune = pruning(args.prune.as_ref(), args.take_over, &args.file, named)?;
    let FolderBatch { mut request, keys } = FolderBatch::read(&files, prune).await?;
    request.message = args.write.message.clone().unwrap_or_default();
    let route = WriteRoute {
        forecasts: true,
        ..args.parts.route("/_batch")
    };

    if let Some(duration) = args.watch {
        let preview = batch::dry_run(&client, route, &request).await;
        let preview = files.or_mistakes(preview).await?;
        return watch::run(&client, request, &preview, duration, args).await;
    }

    let sent = batch::send(&client, route, &request, args.consent, &args.write).await;
    let sent = files.or_mistakes(sent).await?;
    if args.is_kumactl_command() && !args.consent.dry_run {
        kuma::print_result(&keys, &sent.result)?;
    } else {
        sent.report(&client, args.consent, &args.write).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// What `--prune` selects.
///
/// # Errors
/// The files were not read completely, so a resource that is missing from them may still be wanted.
pub fn pruning(
    labels: Option<&Pairs>,
    take_over: bool,
    files: &[String],
    meshes: &[String],
) -> Result<Option<Prune>> {
    let Some(labels) = labels else {
        return Ok(None);
    };
    sources::check_complete(files).map_err(|unread| {
        anyhow!("nothing was written, because --prune would delete what it has not read: {unread}")
    })?;
    Ok(Some(Prune {
        labels: labels.0.iter().cloned().collect(),
        mesh: None,
        meshes: meshes.to_vec(),
        take_over,
    }))
}
