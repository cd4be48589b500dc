//! `apply`.

mod kuma;
mod objects;
mod read;
mod sources;
mod watch;

pub use read::{PreparedResource, gather, print_resources};

use crate::base::{
    args::Root,
    batch::{self, WriteFlags},
    client::Client,
    consent::ConsentFlags,
    drains::Forecast,
};
use anyhow::{Result, anyhow, bail};
use clap::Args;
use ikada_api_types::batch::{BatchRequest, Prune};
use ikada_cli::Pairs;
use serde_json::Value;
use std::{collections::BTreeMap, process::ExitCode, time::Duration};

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
    #[arg(long)]
    pub atomic: bool,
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
    #[arg(long, value_name = "DURATION", value_parser = ikada_cli::duration, conflicts_with_all = ["dry_run", "require_all"])]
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
/// Kuma's control plane.
pub async fn run(root: &Root, args: &Apply) -> Result<ExitCode> {
    let resources = gather(Some(root), &args.file, &args.vars, &args.mesh).await?;
    let client = Client::new(root)?;

    if args.is_kumactl_command() && !batch::is_supported(&client).await? {
        if args.consent.dry_run {
            kuma::dry_run(&resources)?;
        } else {
            kuma::write_one_by_one(&client, &resources).await?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    let prune = pruning(
        args.prune.as_ref(),
        args.take_over,
        &args.file,
        &args.prune_mesh,
    )?;
    let request = BatchRequest {
        dry_run: args.consent.dry_run,
        message: args.write.message.clone().unwrap_or_default(),
        ..batch_request(&resources, prune)?
    };
    let forecast = Forecast::ask(&client, request.clone()).await;
    forecast.warn_of_drains();
    forecast.warn_of_lockouts();

    let mut code = ExitCode::SUCCESS;
    if let Some(duration) = args.watch {
        code = watch::run(&client, request, duration, args).await?;
    } else if args.is_kumactl_command() && !args.consent.dry_run {
        let result = batch::send(&client, "/_batch", &request, args.consent, &args.write).await?;
        kuma::print_result(&resources, &result)?;
    } else {
        batch::write(&client, "/_batch", &request, args.consent, &args.write).await?;
    }
    forecast.warn_if_incomplete();
    Ok(code)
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

/// The documents, each resource once. Several files may repeat one, such as their Mesh.
fn distinct(resources: &[PreparedResource]) -> Result<Vec<Value>> {
    let mut seen = BTreeMap::new();
    let mut documents = Vec::new();
    for resource in resources {
        match seen.insert(resource.key(), &resource.body) {
            None => documents.push(resource.body.clone()),
            Some(earlier) if *earlier == resource.body => {}
            Some(_) => bail!(
                "nothing was written: the files have two different versions of {}",
                resource.key()
            ),
        }
    }
    Ok(documents)
}

/// The resources as one atomic write. With `--prune`, each gets the labels by which a later run
/// finds it.
pub fn batch_request(resources: &[PreparedResource], prune: Option<Prune>) -> Result<BatchRequest> {
    let mut resources = distinct(resources)?;
    for (label, value) in prune.iter().flat_map(|prune| &prune.labels) {
        for resource in &mut resources {
            if let Some(other) = resource["labels"][label]
                .as_str()
                .filter(|other| *other != value.as_str())
            {
                bail!(
                    "nothing was written: {} {} has the label {label}={other}, but --prune says \
                     {value}",
                    resource["type"],
                    resource["name"]
                );
            }
            resource["labels"][label] = value.as_str().into();
        }
    }
    Ok(BatchRequest {
        resources,
        prune,
        ..BatchRequest::default()
    })
}
