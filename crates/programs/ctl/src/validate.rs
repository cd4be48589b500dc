//! `validate`: the control plane's rules for a write, without a control plane.

mod pod_identity;

use crate::{
    apply::{PreparedResource, gather, print_resources},
    base::output,
};
use anyhow::{Result, ensure};
use clap::Args;
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_checks::upgrade::{UpgradeImpact, UpgradeReport};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind, Resource, decode};
use ikada_world::World;
use std::collections::BTreeSet;

/// `validate`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command needs no control plane. It checks each resource as a write would, \
                  and finds resources that are defined twice.
It cannot check what depends on stored resources or on permissions; `apply --dry-run` does.

Examples:
  ikadactl validate -f policies/
  ikadactl validate -f policies/ --strict
  ikadactl validate -f dataplane.yaml -v name=web-1 --print"
)]
pub struct Validate {
    /// File, directory, http(s) URL, or - for standard input (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-", required = true)]
    file: Vec<String>,
    /// Template variables (repeatable)
    #[arg(short = 'v', long = "var", value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    vars: Vec<Pairs>,
    /// Mesh for resources that do not specify one
    #[arg(short, long, default_value = "default")]
    mesh: String,
    /// Also fail on warnings, such as unknown or deprecated fields, and on what cannot work
    #[arg(long)]
    strict: bool,
    /// Print the valid resources, with their variables filled in
    #[arg(long)]
    print: bool,
}

/// What is wrong with one resource.
struct ResourceProblems {
    errors: Vec<String>,
    warnings: Vec<String>,
}

/// The resources of the files, as if they were stored.
fn world_of<'a>(resources: impl Iterator<Item = &'a PreparedResource>) -> Result<World> {
    let mut world = World::empty();
    for resource in resources {
        let decoded = decode::decode(resource.kind, &resource.body)?;
        let key = resource.key();
        world = world.with_resource(Resource::new(key, decoded.spec).with_labels(decoded.labels));
    }
    Ok(world)
}

/// Checks a resource as a write would. An OPA policy finds its modules in `secrets`.
fn admit(key: &Key, resource: &PreparedResource, secrets: &World) -> Result<ResourceProblems> {
    let decoded = decode::decode(resource.kind, &resource.body)?;
    let mut context = Context::offline();
    if matches!(key.kind, Kind::MeshOPA | Kind::OPAPolicy) {
        context.world = secrets;
    }

    let request = WriteRequest::decoded(Origin::File, key, &decoded);
    Ok(match admit_blocking(context, request) {
        Ok(admitted) => ResourceProblems {
            errors: Vec::new(),
            warnings: admitted.warnings.into_iter().map(|it| it.message).collect(),
        },
        Err(error) => ResourceProblems {
            errors: error
                .into_violations()
                .iter()
                .map(ToString::to_string)
                .collect(),
            warnings: resource.warnings.clone(),
        },
    })
}

/// Prints what the upgrade notes say about the resources.
fn print_upgrade_notes(resources: &[PreparedResource]) -> Result<()> {
    for finding in UpgradeReport::of_files(&world_of(resources.iter())?).findings {
        let item = finding.item;
        let mut line = format!("{}: {} ({})", item.subject, item.message, finding.id);
        if item.impact != UpgradeImpact::Unknown {
            line = format!("{line}. {}", finding.fix);
        }
        output::note(format_args!("Note: {}\n", output::shown(&line)));
    }
    Ok(())
}

/// `ikadactl validate`.
///
/// # Errors
/// A source cannot be read, or a resource is invalid.
pub async fn run(args: &Validate) -> Result<()> {
    let resources = gather(None, &args.file, &args.vars, &args.mesh).await?;
    let secrets = if args.strict {
        world_of(resources.iter().filter(|it| it.kind == Kind::Secret))?
    } else {
        World::empty()
    };

    let mut seen = BTreeSet::new();
    let mut failed = 0;
    let mut warned = BTreeSet::new();
    for resource in &resources {
        let key = resource.key();
        let mut problems = admit(&key, resource, &secrets)?;
        if !seen.insert(key.clone()) {
            problems
                .errors
                .push("it is defined more than once".to_owned());
        }
        if args.strict && resource.kind == Kind::MeshIdentity {
            problems
                .warnings
                .extend(pod_identity::warning(&key, resource)?);
        }

        for error in &problems.errors {
            output::note_line(&format!("{key}: {error}"));
        }
        for warning in &problems.warnings {
            output::warn(&format!("{key}: {warning}"));
        }
        failed += usize::from(!problems.errors.is_empty());
        if !problems.warnings.is_empty() {
            warned.insert(key);
        }
    }

    if args.strict {
        print_upgrade_notes(&resources)?;
    }

    let warned = warned.len();
    ensure!(
        failed == 0,
        "{failed} of {} resources are invalid",
        resources.len()
    );
    ensure!(
        warned == 0 || !args.strict,
        "{warned} of {} resources have warnings, which --strict rejects",
        resources.len()
    );

    if args.print {
        return print_resources(&resources);
    }
    output::line(&format!(
        "{} valid",
        if resources.len() == 1 {
            "1 resource is".to_owned()
        } else {
            format!("{} resources are", resources.len())
        }
    ))
}
