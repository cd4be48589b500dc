//! `takeover`: replaces a Kuma on Kubernetes in place. It reaches the cluster through `kubectl`.

mod cluster;
mod finish;
mod kuma;
mod release;
mod resources;
mod unused;
mod values;

use super::{differences::Difference, section};
use crate::base::output;
use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use cluster::Cluster;
use kuma::Kuma;
use release::Release;

/// `takeover`.
#[derive(Debug, Args)]
#[command(
    after_help = "Both commands run kubectl with its current context, as an administrator.

Examples:
  ikadactl takeover preflight > ikada-values.yaml
  ikadactl takeover finish && helm uninstall kuma -n kuma-system --no-hooks"
)]
pub struct Takeover {
    /// Namespace of Kuma's control plane
    #[arg(long, short, global = true, default_value = "kuma-system")]
    namespace: String,
    /// Deployment of Kuma's control plane
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        default_value = "kuma-control-plane"
    )]
    deployment: String,
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Print the chart's values for the running Kuma, and list what would differ
    #[command(
        after_help = "The command writes nothing to the cluster. The values go to standard output.
The report goes to standard error. The exit code is 1 if something prevents the takeover.

Examples:
  ikadactl takeover preflight > ikada-values.yaml
  ikadactl takeover preflight -n kong-mesh-system --deployment kong-mesh-control-plane"
    )]
    Preflight,
    /// Make Kuma's Helm release safe to uninstall
    #[command(after_help = "The command fails while a Pod dials Kuma's Service.
Otherwise it takes everything but Kuma's own programs out of the release.
Those objects, such as Secrets and Meshes, then stay when you uninstall it.

Examples:
  ikadactl takeover finish && helm uninstall kuma -n kuma-system --no-hooks")]
    Finish,
}

/// What the preflight tells its operator.
#[derive(Default)]
struct Findings {
    differences: Vec<Difference>,
    /// What prevents the takeover.
    obstacles: Vec<String>,
}

impl Findings {
    /// Subjects with the same message share one entry.
    fn differs(&mut self, message: &str, subject: impl Into<String>) {
        let known = self.differences.iter_mut().find(|it| it.message == message);
        match known {
            Some(difference) => difference.subjects.push(subject.into()),
            None => self.differences.push(Difference {
                message: message.to_owned(),
                subjects: vec![subject.into()],
            }),
        }
    }
}

async fn preflight(cluster: &Cluster, kuma: &Kuma) -> Result<()> {
    let mut findings = Findings::default();
    let mut values = values::of(kuma, &mut findings);
    let objects = resources::read(cluster)?;
    resources::examine(kuma, &objects, &mut findings).await;
    values::add_gateways(&mut values, &objects, &mut findings);
    let release = Release::of(cluster, kuma)?;
    output::write(output::yaml(&values)?.as_bytes())?;

    let mut report = format!(
        "Read the zone {:?} of {}, with {} custom resources and Secrets.\n",
        kuma.zone(),
        kuma.container.image,
        objects.len()
    );
    for Difference { message, subjects } in &findings.differences {
        report += &section(&format!("Differs: {message}"), subjects, usize::MAX);
    }
    let kept = release.map(|release| release.in_use(kuma));
    report += &section(
        "Kuma's Helm release owns these, and `takeover finish` will keep them",
        &kept.unwrap_or_default(),
        usize::MAX,
    );
    report += &section("Prevents the takeover", &findings.obstacles, usize::MAX);
    output::note(format_args!("{}\n", output::shown(&report)));
    ensure!(
        findings.obstacles.is_empty(),
        "do not stop Kuma yet: correct what prevents the takeover, on Kuma or in the values"
    );
    output::note(format_args!("The preflight found no obstacle.\n"));
    Ok(())
}

/// `ikadactl takeover`.
///
/// # Errors
/// The cluster cannot be read, or it is not ready for the step.
pub async fn run(args: &Takeover) -> Result<()> {
    let cluster = Cluster {
        namespace: args.namespace.clone(),
    };
    let kuma = Kuma::read(&cluster, &args.deployment)?;
    match args.step {
        Step::Preflight => preflight(&cluster, &kuma).await,
        Step::Finish => finish::run(&cluster, &kuma),
    }
}
