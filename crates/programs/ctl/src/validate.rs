//! `validate`: the control plane's rules for a write, without a control plane.

mod pod_identity;

use crate::{
    apply::{Files, PreparedResource, ValidResource, print_resources},
    base::output,
};
use anyhow::{Result, ensure};
use clap::Args;
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_checks::upgrade::{UpgradeImpact, UpgradeReport};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind, Resource};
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
    key: Key,
    errors: Vec<String>,
    warnings: Vec<String>,
}

impl ResourceProblems {
    /// Checks a resource as a write would.
    fn of(valid: &ValidResource, context: Context<'_>) -> ResourceProblems {
        let key = valid.resource.key();
        let request = WriteRequest::decoded(Origin::File, &key, &valid.decoded);
        match admit_blocking(context, request) {
            Ok(admitted) => ResourceProblems {
                key,
                errors: Vec::new(),
                warnings: admitted.warnings.into_iter().map(|it| it.message).collect(),
            },
            Err(error) => ResourceProblems {
                key,
                errors: Vec::from_iter(error.into_violations().iter().map(ToString::to_string)),
                warnings: valid.resource.warnings.clone(),
            },
        }
    }
}

enum Verdict {
    Known(ResourceProblems),
    /// The modules of an OPA policy may be in Secrets that come later in the files.
    AwaitsSecrets(Box<ValidResource>),
}

/// What the command keeps of the resources that it has read. Their parsed forms take many times
/// the memory of the files, so each is checked as it is read.
#[derive(Default)]
struct CheckedFiles {
    /// One for each resource, in the order of the files.
    verdicts: Vec<Verdict>,
    /// The resources for `--strict`.
    stored: Vec<Resource>,
    /// The resources for `--print`.
    printed: Vec<PreparedResource>,
}

impl CheckedFiles {
    fn add(&mut self, valid: ValidResource, args: &Validate) {
        if args.strict {
            self.stored.push(valid.to_stored());
        }
        if args.print {
            self.printed.push(valid.resource.clone());
        }

        let kind = valid.resource.kind;
        if matches!(kind, Kind::MeshOPA | Kind::OPAPolicy) {
            self.verdicts.push(Verdict::AwaitsSecrets(Box::new(valid)));
            return;
        }

        let mut problems = ResourceProblems::of(&valid, Context::offline());
        if args.strict && kind == Kind::MeshIdentity {
            problems.warnings.extend(pod_identity::warning(&valid));
        }
        self.verdicts.push(Verdict::Known(problems));
    }
}

fn world_of(resources: impl IntoIterator<Item = Resource>) -> World {
    resources
        .into_iter()
        .fold(World::empty(), World::with_resource)
}

/// Prints what the upgrade notes say about the resources.
fn print_upgrade_notes(world: &World) {
    for finding in UpgradeReport::of_files(world).findings {
        let item = finding.item;
        let mut line = format!("{}: {} ({})", item.subject, item.message, finding.id);
        if item.impact != UpgradeImpact::Unknown {
            line = format!("{line}. {}", finding.fix);
        }
        output::note(format_args!("Note: {}\n", output::shown(&line)));
    }
}

/// `ikadactl validate`.
///
/// # Errors
/// A source cannot be read, or a resource is invalid.
pub async fn run(args: &Validate) -> Result<()> {
    let files = Files::open(None, &args.file, &args.vars, &args.mesh).await?;
    let mut checked = CheckedFiles::default();
    files.read(|valid| checked.add(valid, args)).await?;

    let secrets = checked.stored.iter().filter(|it| it.kind() == Kind::Secret);
    let secrets = world_of(secrets.cloned());
    let with_secrets = Context {
        world: &secrets,
        ..Context::offline()
    };

    let total = checked.verdicts.len();
    let mut seen = BTreeSet::new();
    let mut failed = 0;
    let mut warned = BTreeSet::new();
    for verdict in checked.verdicts {
        let mut problems = match verdict {
            Verdict::Known(problems) => problems,
            Verdict::AwaitsSecrets(policy) => ResourceProblems::of(&policy, with_secrets),
        };
        let key = problems.key;
        if !seen.insert(key.clone()) {
            problems
                .errors
                .push("it is defined more than once".to_owned());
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
        print_upgrade_notes(&world_of(checked.stored));
    }

    let warned = warned.len();
    ensure!(failed == 0, "{failed} of {total} resources are invalid");
    ensure!(
        warned == 0 || !args.strict,
        "{warned} of {total} resources have warnings, which --strict rejects"
    );

    if args.print {
        return print_resources(&checked.printed);
    }
    match total {
        1 => output::line("1 resource is valid"),
        _ => output::line(&format!("{total} resources are valid")),
    }
}
