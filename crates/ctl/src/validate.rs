//! `validate`: the control plane's rules for a write, without a control plane.

use crate::{
    apply::{Ready, gather},
    base::output,
};
use anyhow::{Result, ensure};
use clap::Args;
use ikada_admission::{PatchRemarks, import};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind, Mode, Violations, decode, envoy_rules, kinds, labels};
use std::collections::BTreeSet;

/// `validate`.
#[derive(Debug, Args)]
#[command(after_help = "The command needs no control plane. It checks each resource as a write would, and finds resources that are defined twice.
It cannot check what depends on stored resources or on permissions; `apply --atomic --dry-run` does.

Examples:
  ikadactl validate -f policies/
  ikadactl validate -f policies/ --strict")]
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
    /// Also fail on warnings, such as unknown or deprecated fields
    #[arg(long)]
    strict: bool,
}

/// The errors and the warnings that reading the resource has not found yet.
fn problems(resource: &Ready) -> Result<(Vec<String>, Vec<String>)> {
    let (kind, decoded) = (resource.kind, decode::decode(resource.kind, &resource.body)?);
    let spec = decode::default_spec(kind, decoded.spec.value());
    let mut violations = Violations::new();
    // Any zone's name and any origin may be right.
    let zone = decoded.labels.get(labels::ZONE).map_or("", String::as_str);
    let rules = labels::Rules { mode: Mode::Zone { federated: false }, zone, disable_origin_validation: true };
    labels::validate(&rules, kind, &resource.mesh, &decoded.labels, &mut violations);
    envoy_rules::check(kind, &spec, &mut violations);
    let mut errors: Vec<String> = violations.into_vec().iter().map(ToString::to_string).collect();
    let mut body = resource.body.clone();
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|name, _| !name.ends_with("Time"));
    }
    // These are the size limits and Envoy's own types. A stand-in for a key is valid in a write.
    match import::read(&body) {
        Err(import::ImportError::HiddenKey) | Ok(_) if kind != Kind::DataplaneInsight => {}
        Err(import::ImportError::Invalid(why)) => {
            if errors.is_empty() {
                errors.push(why);
            }
        }
        _ => errors.push(format!("a {kind} cannot be written")),
    }
    let mut warnings = Vec::from_iter(kinds::spec_of(kind).inert.map(str::to_owned));
    warnings.extend((kinds::spec_of(kind).unused)(&spec));
    warnings.extend(envoy_rules::warnings(kind, &spec));
    warnings.extend(PatchRemarks::of(kind, &spec).warnings);
    Ok((errors, warnings))
}

/// `ikadactl validate`.
///
/// # Errors
/// A source cannot be read, or a resource is invalid.
pub async fn run(args: &Validate) -> Result<()> {
    let resources = gather(&args.file, &args.vars, &args.mesh).await?;
    let (mut seen, mut failed, mut warned) = (BTreeSet::new(), 0, 0);
    for resource in &resources {
        let key = Key::new(resource.kind, &resource.mesh, &resource.name);
        let (mut errors, warnings) = problems(resource)?;
        errors.extend((!seen.insert(key.clone())).then(|| "it is defined more than once".to_owned()));
        errors.iter().for_each(|error| output::note(format_args!("{}\n", output::shown(&format!("{key}: {error}")))));
        resource.warnings.iter().chain(&warnings).for_each(|warning| output::warn(&format!("{key}: {warning}")));
        failed += usize::from(!errors.is_empty());
        warned += usize::from(!resource.warnings.is_empty() || !warnings.is_empty());
    }
    ensure!(failed == 0, "{failed} of {} resources are invalid", resources.len());
    ensure!(warned == 0 || !args.strict, "{warned} of {} resources have warnings, which --strict rejects", resources.len());
    output::line(&format!("{} valid", if resources.len() == 1 { "1 resource is".to_owned() } else { format!("{} resources are", resources.len()) }))
}
