//! `validate`: the control plane's rules for a write, without a control plane.

use crate::{
    apply::{PreparedResource, gather, print_resources},
    base::output,
};
use anyhow::{Result, ensure};
use clap::Args;
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_checks::upgrade::{UpgradeImpact, UpgradeReport};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind, Resource, decode, labels};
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
    /// Also fail on warnings, such as unknown or deprecated fields, and on what an upgrade breaks
    #[arg(long)]
    strict: bool,
    /// Print the valid resources, with their variables filled in
    #[arg(long)]
    print: bool,
}

/// The errors and the warnings of a resource.
fn problems(key: &Key, resource: &PreparedResource) -> Result<(Vec<String>, Vec<String>)> {
    let decoded = decode::decode(resource.kind, &resource.body)?;
    Ok(
        match admit_blocking(
            Context::offline(),
            WriteRequest::decoded(Origin::File, key, &decoded),
        ) {
            Ok(admitted) => (
                Vec::new(),
                admitted
                    .warnings
                    .into_iter()
                    .map(|warning| warning.message)
                    .collect(),
            ),
            Err(e) => (
                e.into_violations()
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                resource.warnings.clone(),
            ),
        },
    )
}

/// Whether `--strict` fails on a warning. A role's limit that one of its actions ignores may be
/// intended, and passed in 0.4.0.
fn fails_strict(kind: Kind, warning: &str) -> bool {
    kind != Kind::AccessRole || !warning.contains(": it does not limit ")
}

/// Prints what the upgrade notes say about the resources, and returns the names of the broken ones.
fn check_upgrade_notes(resources: &[PreparedResource]) -> Result<Vec<String>> {
    let mut world = World::empty();
    for resource in resources {
        let mut decoded = decode::decode(resource.kind, &resource.body)?;
        if resource.is_object && !resource.kind.descriptor().is_proxy() {
            decoded
                .labels
                .insert(labels::ENV.to_owned(), "kubernetes".to_owned());
        }
        let key = Key::new(resource.kind, &resource.mesh, &resource.name);
        world = world.with_resource(Resource::new(key, decoded.spec).with_labels(decoded.labels));
    }

    let mut broken = Vec::new();
    for finding in UpgradeReport::of_files(&world).findings {
        let item = finding.item;
        let mut line = format!("{}: {} ({})", item.subject, item.message, finding.id);
        if item.impact != UpgradeImpact::Unknown {
            line = format!("{line}. {}", finding.fix);
        }

        if item.impact == UpgradeImpact::Broken {
            output::warn(&line);
            broken.push(item.subject);
        } else {
            output::note(format_args!("Note: {}\n", output::shown(&line)));
        }
    }
    Ok(broken)
}

/// `ikadactl validate`.
///
/// # Errors
/// A source cannot be read, or a resource is invalid.
pub async fn run(args: &Validate) -> Result<()> {
    let resources = gather(None, &args.file, &args.vars, &args.mesh).await?;
    let mut seen = BTreeSet::new();
    let mut failed = 0;
    let mut warned = BTreeSet::new();
    for resource in &resources {
        let key = Key::new(resource.kind, &resource.mesh, &resource.name);
        let (mut errors, warnings) = problems(&key, resource)?;
        errors
            .extend((!seen.insert(key.clone())).then(|| "it is defined more than once".to_owned()));
        errors.iter().for_each(|error| {
            output::note(format_args!(
                "{}\n",
                output::shown(&format!("{key}: {error}"))
            ))
        });
        warnings
            .iter()
            .for_each(|warning| output::warn(&format!("{key}: {warning}")));
        failed += usize::from(!errors.is_empty());
        if warnings
            .iter()
            .any(|warning| fails_strict(key.kind, warning))
        {
            warned.insert(key.to_string());
        }
    }

    if args.strict {
        warned.extend(check_upgrade_notes(&resources)?);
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
