//! `convert`: rewrites the legacy policies of a mesh as targetRef policies, and shows what that
//! would change. With `--steps` it goes on to identities, labels and MeshServices.

mod folder;
mod planning;
mod rights;
mod stepping;

use crate::{
    apply::Files,
    base::{
        args::Root,
        batch::{self, WriteFlags},
        client::Client,
        consent::ConsentFlags,
        fields::meta,
        inventory, output,
        preview::{hide_keys_of, impact_text, preview},
        progress::Step,
        rollout::NotConfirmed,
    },
};
use anyhow::{Context, Result, anyhow, ensure};
use clap::{ArgGroup, Args};
use folder::{Folder, Move};
use ikada_api_types::{
    batch::BatchRequest,
    explain::{Impact, PreviewRequest},
    findings::PreviewFindings,
};
use ikada_convert::Plan;
use ikada_k8s_resources::{Zone, from_rest};
use ikada_model::{Kind, Mesh, Resource, rest};
use ikada_world::versions::mesh_of;
use rights::Roles;
use serde_json::Value;
use std::{cell::RefCell, collections::BTreeSet, path::PathBuf};

/// `convert`.
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("writes").args(["apply", "yes", "steps"]).multiple(true)),
    after_help = "The new policies go to standard output. The report goes to standard error: what \
                  stays and why, and what each proxy
would do differently. A kind stays if its successors would change traffic. Nothing is written \
                  without --apply or --yes.
The new policies are in Kubernetes' form if the old ones are.
With --steps, it prints ordered steps that move the whole mesh from mtls and tags to a \
                  MeshIdentity, labels and MeshServices.

Examples:
  ikadactl convert --mesh shop > policies.yaml
  ikadactl convert --mesh shop --apply --wait --require-all
  ikadactl convert -f manifests/
  ikadactl convert --mesh shop --steps shop-steps
  ikadactl convert --steps shop-steps --step 1"
)]
#[command(mut_arg("dry_run", |flag| flag.help(
    "Show what would happen, and change nothing. Without --apply, --yes or --steps it compares no \
     traffic, and also works with a Kuma control plane"
)))]
#[command(mut_arg("yes", |flag| flag.help(
    "Without --steps, the same as --apply"
)))]
pub struct Convert {
    /// The mesh whose policies are converted
    #[arg(short, long, default_value = "default")]
    mesh: String,
    /// Convert the policies in this file, directory, http(s) URL, or - for standard input, without
    /// a control plane (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-", conflicts_with_all = ["apply", "yes", "full"])]
    file: Vec<String>,
    /// Show every change of every proxy, not only the first ones
    #[arg(long)]
    full: bool,
    /// Create the new policies and delete the converted ones, in one atomic write
    #[arg(long)]
    apply: bool,
    /// With --apply or --steps, go on even if a call or a write would be allowed or denied
    /// differently, or if that is not known
    #[arg(long, requires = "writes")]
    accept_permission_changes: bool,
    /// Also convert the kinds whose successors change routes, timeouts, retries or limits
    #[arg(long)]
    accept_traffic_changes: bool,
    /// Also write the report to this file, as JSON
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    #[command(flatten)]
    consent: ConsentFlags,
    /// Plan the way to a MeshIdentity, labels and MeshServices, and keep its steps in this folder
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "apply", "require_all", "preview_id"])]
    steps: Option<PathBuf>,
    /// Apply this step of the folder's plan, and wait until the next one is safe
    #[arg(long, value_name = "NUMBER", requires = "steps", conflicts_with_all = ["apply", "file"])]
    step: Option<usize>,
    /// Undo this step of the folder's plan, and wait until the one before can be undone
    #[arg(long, value_name = "NUMBER", requires = "steps", conflicts_with_all = ["step", "apply", "file"])]
    undo: Option<usize>,
    #[command(flatten)]
    write: WriteFlags,
}

impl Convert {
    /// Whether the conversion goes to the control plane, which only checks it in a dry run.
    fn applies(&self) -> bool {
        self.apply || (self.consent.yes && self.steps.is_none())
    }
}

async fn read(client: &Client, kind: Kind, mesh: &str) -> Result<Vec<Resource>> {
    let items = inventory::list(client, kind, mesh)
        .await?
        .unwrap_or_default();
    items
        .into_iter()
        .map(|item| {
            rest::from_value_verbatim(&item.parse()?)
                .map_err(|why| anyhow!("cannot read a {kind}: {why}"))
        })
        .collect()
}

async fn read_all(
    client: &Client,
    kinds: impl IntoIterator<Item = Kind>,
    mesh: &str,
) -> Result<Vec<Resource>> {
    let mut all = Vec::new();
    for kind in kinds {
        all.extend(read(client, kind, if kind.is_mesh_scoped() { mesh } else { "" }).await?);
    }
    Ok(all)
}

async fn read_mesh(client: &Client, name: &str) -> Result<Resource> {
    let meshes = read(client, Kind::Mesh, "").await?;
    let mesh = meshes.iter().find(|mesh| mesh.name() == name);
    mesh.cloned().with_context(|| {
        let suggestion = ikada_model::spelling::suggestion(name, meshes.iter().map(Resource::name));
        format!("there is no mesh {name:?}{suggestion}")
    })
}

/// Converts the kinds whose successors keep the traffic, as the control plane predicts it. Also
/// returns the ID of the preview that has this impact.
async fn compare(
    client: &Client,
    mesh: &Mesh,
    all: &[Resource],
    args: &Convert,
) -> Result<(Plan, Impact, Option<String>)> {
    let _step = Step::new("Comparing the legacy policies with their successors");
    let previews = RefCell::new(Vec::new());
    let impact_of = async |batch: BatchRequest| -> Result<Impact> {
        let mut preview = preview(
            client,
            &PreviewRequest {
                batch: Some(batch.clone()),
                ..Default::default()
            },
        )
        .await?;
        hide_keys_of(&mut preview.impact);
        previews.borrow_mut().push((batch, preview.preview_id));
        Ok(preview.impact)
    };
    let (plan, impact) =
        ikada_convert::verified(mesh, all, args.accept_traffic_changes, impact_of).await?;

    let batch = plan.batch();
    let last = previews.take().into_iter().rfind(|(it, _)| *it == batch);
    Ok((plan, impact, last.and_then(|(_, id)| id)))
}

/// Fails if the successors have an impact that the flags do not accept.
fn ensure_harmless(impact: &Impact, args: &Convert) -> Result<()> {
    let proxies = impact.changed_proxies();
    ensure!(
        proxies.at_least().iter().all(|proxy| proxy.error.is_none()),
        "nothing was written, because some proxies could not be configured"
    );
    ensure!(
        args.accept_permission_changes
            || matches!(impact.changed_permissions(), PreviewFindings::Complete([])),
        "nothing was written, because permissions would change, or that is unknown. Add \
         --accept-permission-changes to write anyway"
    );

    let is_cut_short = impact.unreachable.iter().any(|search| search.is_cut_short);
    let objection = match impact.lost_calls() {
        _ if !proxies.is_complete() => "it is unknown whether the traffic stays the same",
        PreviewFindings::Complete([]) => return Ok(()),
        // No call is followed past a patch, but the patched resources were compared field by field.
        PreviewFindings::Incomplete { found: [], .. } if !is_cut_short => return Ok(()),
        PreviewFindings::Incomplete { found: [], .. } | PreviewFindings::Skipped => {
            "it is unknown whether calls would become unreachable"
        }
        PreviewFindings::Complete(_) | PreviewFindings::Incomplete { .. } => {
            "some calls would become unreachable"
        }
    };
    ensure!(
        args.accept_traffic_changes,
        "nothing was written, because {objection}. Add --accept-traffic-changes to write anyway. \
         That also converts the policies that were held back. To write only the others, run \
         `convert` without --apply, and follow its report"
    );
    Ok(())
}

fn write_report(args: &Convert, report: &impl serde::Serialize) -> Result<()> {
    let Some(path) = &args.report else {
        return Ok(());
    };
    std::fs::write(path, serde_json::to_string_pretty(report)? + "\n")
        .with_context(|| format!("cannot write {}", path.display()))
}

/// A conversion, and how to print it.
struct Conversion {
    plan: Plan,
    /// It is `None` if nothing was compared.
    impact: Option<Impact>,
    /// Holds the write to what was compared.
    preview_id: Option<String>,
    /// The zone that the new policies are for, if they are printed as objects of Kubernetes.
    kubernetes: Option<Zone>,
}

impl Conversion {
    fn document(&self, policy: &Value) -> Result<String> {
        let Some((zone, kind)) = self
            .kubernetes
            .as_ref()
            .zip(Kind::by_name(&meta(policy).r#type))
        else {
            return output::resource_yaml(policy);
        };
        output::yaml(&from_rest(kind, policy.clone(), &zone.system_namespace))
    }
}

/// Converts the policies of the mesh that are in the files. Their Mesh is taken to be empty unless
/// it is there too.
async fn of_files(args: &Convert) -> Result<Conversion> {
    let files = Files::open(None, &args.file, &[], &args.mesh).await?;
    let mut written = Vec::new();
    files
        .read(|valid| written.push((valid.to_stored(), valid.resource.is_object)))
        .await?;

    let mut all = Vec::new();
    let mut has_objects = false;
    let mut others = BTreeSet::new();
    for (resource, is_object) in written {
        let mesh = mesh_of(&resource.key).to_owned();
        if mesh == args.mesh {
            has_objects |= is_object;
            all.push(resource);
        } else if !mesh.is_empty() && others.insert(mesh.clone()) {
            output::warn(&format!(
                "the files also have resources of the mesh {mesh:?}: convert them with --mesh"
            ));
        }
    }
    all.sort_by(|a, b| a.key.cmp(&b.key));
    let empty = Mesh::default();
    let mesh = all
        .iter()
        .find_map(Resource::view::<Mesh>)
        .unwrap_or(&empty);
    let kubernetes = has_objects.then(Zone::default);
    Ok(Conversion {
        plan: Plan::of(mesh, &all),
        impact: None,
        preview_id: None,
        kubernetes,
    })
}

/// Converts the stored policies. Unless `--dry-run` is given alone, it compares the traffic.
async fn of_store(client: &Client, args: &Convert) -> Result<Conversion> {
    let mesh = read_mesh(client, &args.mesh).await?;
    let mesh = mesh.view::<Mesh>().context("the Mesh cannot be read")?;
    let all = read_all(client, ikada_convert::kinds(), &args.mesh).await?;
    let is_of_kubernetes = |r: &Resource| {
        r.kubernetes_uid().is_some()
            && r.kind()
                .descriptor()
                .policy
                .is_some_and(|policy| !policy.target_ref)
    };
    let kubernetes = if all.iter().any(is_of_kubernetes) {
        Some(Zone::of_config(&client.get("/config").await?.ok()?.json()?))
    } else {
        None
    };
    if args.consent.dry_run && !args.applies() {
        return Ok(Conversion {
            plan: Plan::of(mesh, &all),
            impact: None,
            preview_id: None,
            kubernetes,
        });
    }
    let (mut plan, impact, preview_id) = compare(client, mesh, &all, args).await?;
    if !plan.deleted.is_empty() {
        let notes = match Roles::read(client).await {
            Ok(roles) => roles.conversion_notes(&plan, &all),
            Err(error) => [rights::unknown_writers(&error)].into(),
        };
        plan.notes.extend(notes);
    }
    Ok(Conversion {
        plan,
        impact: Some(impact),
        preview_id,
        kubernetes,
    })
}

/// `ikadactl convert`.
///
/// # Errors
/// A list cannot be read, the control plane rejects the change, or `--apply` would change a
/// permission.
pub async fn run(root: &Root, args: &Convert) -> Result<()> {
    if let Some(path) = &args.steps {
        let client = Client::new(root)?;
        return match args.step.map(Move::Step).or(args.undo.map(Move::Undo)) {
            Some(next) => stepping::run(&client, args, &Folder(path), next).await,
            None => planning::run(&client, args, &Folder(path)).await,
        };
    }
    ensure!(args.applies() || !args.write.wait, "--wait needs --apply");
    let conversion = if args.file.is_empty() {
        of_store(&Client::new(root)?, args).await?
    } else {
        of_files(args).await?
    };
    if !args.applies() {
        let documents: Vec<String> = conversion
            .plan
            .created
            .iter()
            .map(|policy| conversion.document(policy))
            .collect::<Result<_>>()?;
        output::write(documents.join("---\n").as_bytes())?;
    }
    let Conversion {
        plan,
        impact,
        preview_id,
        kubernetes,
    } = conversion;
    write_report(args, &plan)?;
    output::note_line(&if args.full {
        format!("{plan:#}")
    } else {
        plan.to_string()
    });
    let Some(impact) = impact else {
        output::note_line(
            "Nothing was compared, so it is unknown whether the traffic stays the same.",
        );
        return Ok(());
    };
    if plan.deleted.is_empty() {
        if args.write.require_all {
            let error = anyhow!("nothing was converted, so there is no write to wait for");
            return Err(error.context(NotConfirmed));
        }
        return Ok(());
    }
    output::note_line(&impact_text(&impact, args.full)?);
    if !args.applies() {
        let how = if kubernetes.is_some() {
            "Apply the new policies with kubectl, then delete the old ones"
        } else {
            "Add --apply to make this change"
        };
        output::note_line(&format!("Nothing was written. {how}."));
        return Ok(());
    }
    ensure_harmless(&impact, args)?;
    let message = args
        .write
        .message
        .clone()
        .unwrap_or_else(|| "Convert legacy policies".to_owned());
    let flags = WriteFlags {
        preview_id: args.write.preview_id.clone().or(preview_id),
        ..args.write.clone()
    };
    batch::write(
        &Client::new(root)?,
        "/_batch",
        &BatchRequest {
            message,
            ..plan.batch()
        },
        args.consent,
        &flags,
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, FromArgMatches};
    use ikada_api_types::unreachable::UnreachableCalls;

    fn apply_with(flag: &str) -> Convert {
        let command = Convert::augment_args(Command::new("convert"));
        let matches = command.get_matches_from(["convert", "--apply", flag]);
        Convert::from_arg_matches(&matches).unwrap()
    }

    #[test]
    fn an_unfinished_search_for_unreachable_calls_stops_the_write() {
        let strict = apply_with("--accept-permission-changes");
        let lenient = apply_with("--accept-traffic-changes");
        let cut_short = UnreachableCalls {
            calls: Vec::new(),
            incomplete: vec!["The time ran out.".to_owned()],
            is_cut_short: true,
        };

        ensure_harmless(&Impact::unchanged(), &strict).unwrap();
        for unreachable in [Some(cut_short), None] {
            let impact = Impact {
                unreachable,
                ..Impact::unchanged()
            };

            let error = ensure_harmless(&impact, &strict).unwrap_err();
            assert!(error.to_string().contains("unknown whether calls"));
            assert!(!impact.is_complete());
            ensure_harmless(&impact, &lenient).unwrap();
        }
    }
}
