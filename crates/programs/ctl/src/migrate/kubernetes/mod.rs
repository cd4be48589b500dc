//! `takeover`: replaces a Kuma on Kubernetes in place. It reaches the cluster through `kubectl`.

mod balancer;
mod cluster;
mod compare;
mod finish;
mod ikada;
mod kuma;
mod leftovers;
mod progress;
mod proxies;
mod release;
mod resources;
mod route_backends;
mod switch;
mod tunnel;
mod unused;
mod values;

use super::{differences::Difference, section};
use crate::base::{
    args::{Output, Root},
    consent::ConsentFlags,
    output,
};
use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use cluster::Cluster;
use kuma::Kuma;
use release::Release;
use std::{path::PathBuf, time::Duration};

/// `takeover`.
#[derive(Debug, Args)]
#[command(
    after_help = "These commands run kubectl with its current context, as an administrator.

Examples:
  ikadactl takeover preflight > ikada-values.yaml
  ikadactl takeover compare && ikadactl takeover switch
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
    /// Compare each proxy's configuration with what the passive Ikada would send it
    #[command(
        after_help = "The command waits until Ikada is ready, and changes nothing.
It compares CAs, identities, permissions, clusters, endpoints, listeners, routes and host names.
It ignores logs, traces, statistics, keepalives and private keys.
The exit code is 1 if a difference can affect a call, or if a proxy could not be compared.

Examples:
  ikadactl takeover compare
  ikadactl takeover compare -o json | jq .topics.permissions"
    )]
    Compare {
        #[command(flatten)]
        options: WaitOptions,
        #[command(flatten)]
        output: Output,
    },
    /// Point Kuma's Service at the passive Ikada, stop Kuma, and wait for the proxies
    #[command(after_help = "The command changes nothing unless Ikada is ready.
Until Ikada has the Service, a timeout or Ctrl-C withdraws the request, and Kuma keeps serving.
Afterwards, run the command again to continue. It ends when each Pod's proxy that was online has
acknowledged Ikada's configuration, Kuma's Pods are gone, and the zone has reached its global.
Otherwise the exit code is 1, and it prints what is missing and the way back.

Examples:
  ikadactl takeover switch --dry-run
  ikadactl takeover switch --timeout 10m")]
    Switch {
        #[command(flatten)]
        options: WaitOptions,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Pass the requests of `compare` and `switch` to the API; they run this in a member
    #[command(
        hide = true,
        after_help = "Example:\n  ikadactl takeover relay < requests.jsonl"
    )]
    Relay,
    /// Make Kuma's Helm release safe to uninstall
    #[command(after_help = "The command fails while a Pod dials Kuma's Service.
Otherwise it takes everything but Kuma's own programs out of the release.
Those objects, such as Secrets and Meshes, then stay when you uninstall it.
It also deletes Kuma's insights, its internal ConfigMaps and its unused copies of gateways' keys.

Examples:
  ikadactl takeover finish && helm uninstall kuma -n kuma-system --no-hooks")]
    Finish(ConsentFlags),
}

#[derive(Debug, Args)]
struct WaitOptions {
    /// Longest wait for each step
    #[arg(long, value_parser = ikada_cli::duration, default_value = "5m", value_name = "DURATION")]
    timeout: Duration,
    /// File with a token for Kuma's API, if that denies anonymous reads
    #[arg(long, value_name = "FILE")]
    kuma_token_file: Option<PathBuf>,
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
    let release = Release::of(cluster, kuma)?;
    let mut values = values::of(kuma, release.as_ref(), &mut findings);
    let objects = resources::read(cluster)?;
    resources::examine(kuma, &objects, &mut findings).await;
    values::add_gateways(&mut values, &objects, &mut findings);
    for policy in cluster.list::<cluster::Data>(&["networkpolicies"])? {
        findings.differs(
            "These NetworkPolicies must give app=ikada-control-plane the access that Kuma has",
            policy.metadata.name,
        );
    }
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
    output::note_line(&report);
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
pub async fn run(root: &Root, args: &Takeover) -> Result<()> {
    let cluster = Cluster {
        namespace: args.namespace.clone(),
    };
    let kuma = || Kuma::read(&cluster, &args.deployment);
    match &args.step {
        Step::Preflight => preflight(&cluster, &kuma()?).await,
        Step::Compare { options, output } => {
            compare::run(root, &cluster, &kuma()?, options, output.output).await
        }
        Step::Switch { options, consent } => {
            switch::run(root, &cluster, &kuma()?, options, consent.dry_run).await
        }
        Step::Relay => tunnel::relay(root).await,
        Step::Finish(consent) => finish::run(&cluster, &kuma()?, consent.dry_run).await,
    }
}
