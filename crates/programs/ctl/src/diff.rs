//! `diff`: what an `apply` or a `rollback` would change.

use crate::{
    apply::{self, Files, FolderBatch},
    base::{
        args::{Format, Root},
        client::{self, Client},
        exit,
        fields::hide_keys,
        output::{self, warn},
        preview::{hide_keys_of, impact_text, preview},
    },
};
use anyhow::ensure;
use clap::Args;
use ikada_api_types::{
    batch::{ItemOutcome, ResourceId, ResourceText, RollbackRequest},
    explain::{Preview, PreviewRequest, PreviewedResource},
    findings::PreviewFindings,
};
use ikada_cli::Pairs;
use ikada_model::Key;
use serde_json::Value;
use similar::TextDiff;
use std::process::ExitCode;

/// `diff`.
#[derive(Debug, Args)]
#[command(
    after_help = "Nothing is written, but you need the permission to make the change.
The exit code is 1 if calls would become unreachable, and 3 if it is unknown which permissions \
                  would change, or the search for such calls met a limit.

Examples:
  ikadactl diff -f policies/
  ikadactl diff -f policies/ --prune repo=shop --exit-code
  ikadactl diff --revision 1204
  ikadactl diff --revision 1204 meshtimeout slow-backend"
)]
pub struct Diff {
    /// With --revision, the type of one resource. Without it, the whole mesh is compared
    #[arg(value_name = "TYPE", requires_all = ["name", "revision"])]
    pub kind: Option<String>,
    /// Name of that resource
    pub name: Option<String>,
    /// Show what applying this file, directory, http(s) URL, or - for standard input would do
    /// (repeatable)
    #[arg(
        short,
        long,
        value_name = "FILE|DIR|URL|-",
        required_unless_present = "revision"
    )]
    pub file: Vec<String>,
    /// Template variables (repeatable)
    #[arg(short = 'v', long = "var", value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub vars: Vec<Pairs>,
    /// Include what `apply --prune` with this label would delete
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub prune: Option<Pairs>,
    /// With --prune, also delete in this mesh, which the files no longer name (repeatable)
    #[arg(long, value_name = "MESH", requires = "prune")]
    pub prune_mesh: Vec<String>,
    /// With --prune, also replace resources that have the label with another value
    #[arg(long, requires = "prune")]
    pub take_over: bool,
    /// Show what a rollback to this revision would do
    #[arg(long, conflicts_with_all = ["file", "vars", "prune"])]
    pub revision: Option<u64>,
    /// Mesh for resources that do not specify one, and for --revision
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// Compare only the proxies whose names contain this text
    #[arg(long, value_name = "TEXT")]
    pub proxy: Option<String>,
    /// Compare only the resources
    #[arg(long, conflicts_with = "proxy")]
    pub no_impact: bool,
    /// Show every proxy, change and value in full
    #[arg(long)]
    pub full: bool,
    /// Exit with 2 if anything would change
    #[arg(long)]
    pub exit_code: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

async fn ask(root: &Root, args: &Diff) -> anyhow::Result<Preview> {
    let mut request = PreviewRequest {
        proxy: args.proxy.clone().unwrap_or_default(),
        skip_impact: args.no_impact,
        ..PreviewRequest::<ResourceText>::default()
    };
    let mesh = args.mesh.as_str();

    if args.revision.is_some() {
        let kind = args.kind.as_deref().map(client::kind).transpose()?;
        let resource = kind
            .zip(args.name.as_deref())
            .map(|(kind, name)| ResourceId::from(&Key::new(kind, mesh, name)));
        let mesh = resource.is_none().then(|| mesh.to_owned());
        request.rollback = Some(RollbackRequest {
            resource,
            mesh,
            revision: args.revision,
            ..RollbackRequest::default()
        });
        return preview(&Client::new(root)?, &request).await;
    }

    let files = Files::open(Some(root), &args.file, &args.vars, mesh).await?;
    let named = &args.prune_mesh;
    let prune = apply::pruning(args.prune.as_ref(), args.take_over, &args.file, named)?;
    request.batch = Some(FolderBatch::read(&files, prune).await?.request);

    let client = files.or_mistakes(Client::new(root)).await?;
    files.or_mistakes(preview(&client, &request).await).await
}

/// `ikadactl diff`.
///
/// # Errors
/// A document is not valid, the control plane would reject the change, or calls would become
/// unreachable.
pub async fn run(root: &Root, args: &Diff) -> anyhow::Result<ExitCode> {
    let mut preview = ask(root, args).await?;
    // The output often goes into the log of a CI job.
    for value in preview
        .resources
        .iter_mut()
        .flat_map(|resource| [&mut resource.before, &mut resource.after])
        .flatten()
    {
        hide_keys(value);
    }
    hide_keys_of(&mut preview.impact);
    let changed: Vec<_> = preview
        .resources
        .iter()
        .filter(|r| {
            !matches!(
                r.item.outcome,
                ItemOutcome::Unchanged | ItemOutcome::Skipped
            )
        })
        .collect();
    preview.resources.iter().for_each(|r| {
        r.item
            .warnings
            .iter()
            .for_each(|text| warn(&format!("{}: {text}", r.item.id)))
    });
    let text = match args.output {
        Format::Json => output::pretty_json(&serde_json::to_string(&preview)?) + "\n",
        Format::Yaml => output::yaml(&serde_json::to_value(&preview)?)?,
        Format::Table if changed.is_empty() => "Nothing would change.\n".to_owned(),
        Format::Table => {
            let resources = changed
                .iter()
                .map(|resource| resource_diff(resource))
                .collect::<anyhow::Result<String>>()?;
            let impact = if args.no_impact {
                String::new()
            } else {
                impact_text(&preview.impact, args.full)?
            };
            let impact = if args.proxy.is_some() {
                impact.replace("No call would", "No call of these proxies would")
            } else {
                impact
            };
            let scope = args.proxy.as_ref().map(|text| {
                format!("Only the proxies whose names contain {text:?} were compared.\n")
            });
            let deleted = preview.companions.iter();
            let deleted = deleted.filter(|item| item.outcome == ItemOutcome::Deleted);
            let deleted = String::from_iter(
                deleted.map(|item| format!("{} would be deleted too.\n\n", item.id)),
            );
            output::shown(&(resources + &deleted + &impact + &scope.unwrap_or_default()))
        }
    };
    output::write(text.as_bytes())?;

    ensure!(
        preview.impact.lost_calls().at_least().is_empty(),
        "this change would make calls unreachable"
    );
    let search = preview.impact.unreachable.as_ref();
    Ok(match preview.impact.changed_permissions() {
        _ if changed.is_empty() => ExitCode::SUCCESS,
        _ if search.is_some_and(|it| it.is_cut_short) => ExitCode::from(exit::UNKNOWN),
        PreviewFindings::Incomplete { .. } => ExitCode::from(exit::UNKNOWN),
        // The permissions are skipped at the user's own request.
        PreviewFindings::Complete(_) | PreviewFindings::Skipped if args.exit_code => {
            ExitCode::from(exit::NO)
        }
        PreviewFindings::Complete(_) | PreviewFindings::Skipped => ExitCode::SUCCESS,
    })
}

fn resource_diff(
    PreviewedResource {
        item,
        before,
        after,
    }: &PreviewedResource,
) -> anyhow::Result<String> {
    let heading = format!(
        "{} would be {}",
        item.id,
        format!("{:?}", item.outcome).to_lowercase()
    );
    if before.is_none() && after.is_none() {
        return Ok(format!("{heading}. Its content is not shown.\n\n"));
    }
    let yaml = |resource: &Option<Value>| {
        resource
            .as_ref()
            .map_or(Ok(String::new()), output::resource_yaml)
    };
    let before = yaml(before)?;
    let after = yaml(after)?;
    let diff = TextDiff::configure()
        .timeout(std::time::Duration::from_secs(2))
        .diff_lines(&before, &after);
    Ok(format!("{heading}:\n{}\n", diff.unified_diff()))
}
