//! `adopt`: moves services from plain text to strict mTLS. The control plane proposes the write of
//! each step, and this sends it.

mod text;

use crate::base::{
    args::{Format, Root},
    batch::{self, WriteFlags},
    client::{Answer, Client, encode},
    consent::{ConsentFlags, report_dry_run},
    names, output,
};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use ikada_api_types::{
    adoption::{AdoptionMode, AdoptionPlan, AdoptionStatus},
    batch::{BatchRequest, BatchResult},
};
use reqwest::{Method, StatusCode};
use serde::{Deserialize, de::DeserializeOwned};
use std::{process::ExitCode, time::Duration};

/// The services that the status asks for.
const MAX_SERVICES: usize = 100_000;
/// The default time for reading the clients of all services, and of a named one.
const OVERVIEW_TIME: Duration = Duration::from_secs(3);
const SERVICE_TIME: Duration = Duration::from_secs(30);
/// The control plane reads the proxies for at most this long.
const MAX_TIME_LIMIT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
#[command(
    after_help = "A service that is being adopted accepts both mTLS and plain text, while the mesh \
                  stays strict for all others.

Examples:
  ikadactl enroll db --port 5432 --adopt         # then: ikada-dp join TOKEN
  ikadactl adopt status
  ikadactl adopt allow db 192.0.2.40
  ikadactl adopt strict db
  ikadactl adopt start db                        # before its clients leave"
)]
pub struct Adopt {
    #[command(subcommand)]
    step: Step,
    /// The mesh of the services
    #[arg(short, long, global = true, default_value = "default")]
    mesh: String,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Show which calls have mTLS, which are plain text, and the next step for each service
    #[command(
        after_help = "It exits with 1 if a service locks out a caller that has reached it before.

Examples:
  ikadactl adopt status
  ikadactl adopt status db
  ikadactl adopt status -o json"
    )]
    Status(Status),
    /// Let a service accept plain text from every address, by a MeshTLS of its own
    #[command(after_help = "Examples:
  ikadactl adopt start db --wait")]
    Start(Start),
    /// Allow plain text from machines that can have no sidecar, also once the service is strict
    #[command(
        after_help = "Every process that can send from an allowed address reaches the port without \
                      an identity.

Examples:
  ikadactl adopt allow db --dry-run              # propose the observed callers
  ikadactl adopt allow db 192.0.2.40
  ikadactl adopt allow shop 10.1.0.0/28 --port 9100"
    )]
    Allow(Allow),
    /// Make a service strict, unless that would lock out a caller
    #[command(
        after_help = "It refuses while callers in plain text remain, and names them.

Examples:
  ikadactl adopt strict db --wait
  ikadactl adopt strict db --min-observed 168h   # a weekly job calls it
  ikadactl adopt strict db --ignore 192.0.2.99   # that machine is gone"
    )]
    Strict(Strict),
}

#[derive(Debug, Args)]
struct ObservationFlag {
    /// How long a service must have been observed without callers in plain text before it becomes
    /// strict
    #[arg(long, value_parser = ikada_cli::duration, default_value = "25h", value_name = "DURATION")]
    min_observed: Duration,
}

#[derive(Debug, Args)]
struct Status {
    /// Show only this service, with each of its callers
    service: Option<String>,
    #[command(flatten)]
    observation: ObservationFlag,
    /// Stop asking Envoys for the clients with mTLS after this time [default: 30s for one service,
    /// and 3s for all]
    #[arg(long, value_parser = ikada_cli::duration, value_name = "DURATION")]
    time_limit: Option<Duration>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Debug, Args)]
struct Start {
    /// The service, which need not have joined yet
    service: String,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Args)]
struct Allow {
    /// The service
    service: String,
    /// IP addresses or CIDR ranges [default: the observed callers outside the mesh, after your
    /// confirmation]
    #[arg(value_name = "ADDRESS")]
    addresses: Vec<String>,
    /// The port to open [default: the service's only one, or those that each address has called]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Args)]
struct Strict {
    /// The service
    service: String,
    #[command(flatten)]
    observation: ObservationFlag,
    /// Lock out the callers from this IP address or CIDR range (repeatable)
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Write even if a sidecar's report is missing or incomplete, or covers too short a time
    #[arg(long)]
    accept_risks: bool,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    write: WriteFlags,
}

/// What the exit code needs of an [`AdoptionStatus`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatusSummary {
    locking_out: usize,
}

/// Asks about one mesh.
struct MeshClient<'a> {
    client: &'a Client,
    mesh: &'a str,
}

/// `ikadactl adopt`.
pub async fn run(root: &Root, args: &Adopt) -> Result<ExitCode> {
    let client = Client::new(root)?;
    names::require_mesh(&client, &args.mesh).await?;
    let mesh = MeshClient {
        client: &client,
        mesh: &args.mesh,
    };

    match &args.step {
        Step::Status(args) => return mesh.status(args).await,
        Step::Start(args) => mesh.start(args).await?,
        Step::Allow(args) => mesh.allow(args).await?,
        Step::Strict(args) => mesh.strict(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Takes the first step for `enroll --adopt`, whose standard output is only the token.
pub async fn start_for_enrollment(client: &Client, mesh: &str, service: &str) -> Result<()> {
    let arguments = match mesh {
        "default" => service.to_owned(),
        _ => format!("{service} --mesh {mesh}"),
    };

    let path = format!(
        "/meshes/{}/_adoption?service={}&timeLimit=0",
        encode(mesh),
        encode(service)
    );
    let answer = client.get(&path).await?;
    if answer.status != StatusCode::NOT_FOUND {
        let status: AdoptionStatus = answer.ok()?.decode()?;
        ensure!(
            status
                .services
                .iter()
                .all(|it| it.mode != AdoptionMode::Strict),
            "{service} is strict, and --adopt would open all its instances. Run this command \
             without --adopt. If the new instance already has callers, also run `ikadactl adopt \
             start {arguments}` before it joins"
        );
    }

    let mesh = MeshClient { client, mesh };
    if let Some(request) = mesh.plan("start", service, "").await?.batch {
        let _: BatchResult =
            batch::post(client, "/_batch", &serde_json::to_value(request)?).await?;
    }

    output::note_line(&format!(
        "{service} accepts plain text from every address until `ikadactl adopt strict {arguments}`."
    ));
    Ok(())
}

/// It builds no tree of the JSON, which is slow for the status of a large mesh.
fn decode<T: DeserializeOwned>(answer: &Answer) -> Result<T> {
    serde_json::from_str(&answer.body).context("the control plane's answer cannot be read")
}

fn repeated(name: &str, values: &[String]) -> String {
    let pairs = values.iter().map(|it| format!("&{name}={}", encode(it)));
    pairs.collect()
}

impl MeshClient<'_> {
    async fn status(&self, args: &Status) -> Result<ExitCode> {
        let default = args
            .service
            .as_ref()
            .map_or(OVERVIEW_TIME, |_| SERVICE_TIME);
        let time_limit = args.time_limit.unwrap_or(default).min(MAX_TIME_LIMIT);
        let endpoint = format!("/meshes/{}/_adoption", encode(self.mesh));
        let path = format!(
            "{endpoint}?service={}&minObserved={}&timeLimit={}&size={MAX_SERVICES}",
            encode(args.service.as_deref().unwrap_or_default()),
            args.observation.min_observed.as_secs(),
            time_limit.as_millis().div_ceil(1000)
        );

        let client = self.client;
        let answer = if time_limit <= OVERVIEW_TIME {
            client.get(&path).await?.ok_from_ikada(client, &endpoint)?
        } else {
            // The node may first wait as long for its turn.
            let slow = client.slow_call(Method::GET, &path, None, 2 * time_limit);
            client.answer(slow.await?).await?
        };

        let summary: StatusSummary = decode(&answer)?;
        match (args.output, &args.service) {
            (Format::Table, Some(_)) => output::write(text::details(&decode(&answer)?).as_bytes())?,
            (Format::Table, None) => output::write(text::overview(&decode(&answer)?).as_bytes())?,
            (Format::Json, _) => output::line(&output::pretty_json(&answer.body))?,
            (Format::Yaml, _) => output::write(output::yaml(&answer.json()?)?.as_bytes())?,
        }
        Ok(match summary.locking_out {
            0 => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        })
    }

    /// Prints the callers and notes of a step. It fails if the step is refused.
    async fn plan(&self, step: &str, service: &str, query: &str) -> Result<AdoptionPlan> {
        let path = format!(
            "/meshes/{}/_adoption-step?step={step}&service={}{query}",
            encode(self.mesh),
            encode(service)
        );
        let plan: AdoptionPlan = batch::get(self.client, &path).await?;

        output::write(text::callers(&plan.callers).as_bytes())?;
        plan.notes.iter().for_each(|note| output::note_line(note));
        if let Some(refusal) = &plan.refusal {
            bail!("nothing was written. {refusal}");
        }
        Ok(plan)
    }

    async fn write(
        &self,
        request: Option<BatchRequest>,
        consent: ConsentFlags,
        flags: &WriteFlags,
    ) -> Result<()> {
        const NOTHING_TO_DO: &str = "Nothing has to change.";

        let Some(mut request) = request else {
            return match consent.dry_run {
                true => report_dry_run(NOTHING_TO_DO),
                false => output::line(NOTHING_TO_DO),
            };
        };
        request.message = flags.message.clone().unwrap_or(request.message);
        batch::write(self.client, "/_batch", &request, consent, flags).await
    }

    async fn start(&self, args: &Start) -> Result<()> {
        let plan = self.plan("start", &args.service, "").await?;
        self.write(plan.batch, args.consent, &args.write).await
    }

    async fn allow(&self, args: &Allow) -> Result<()> {
        let port = args.port.map(|port| format!("&port={port}"));
        let query = repeated("address", &args.addresses) + &port.unwrap_or_default();
        let plan = self.plan("allow", &args.service, &query).await?;

        if args.addresses.is_empty() && !args.consent.dry_run {
            args.consent.ask("Allow plain text from these addresses?")?;
        }
        self.write(plan.batch, args.consent, &args.write).await
    }

    async fn strict(&self, args: &Strict) -> Result<()> {
        let query = format!(
            "&minObserved={}&acceptRisks={}{}",
            args.observation.min_observed.as_secs(),
            args.accept_risks,
            repeated("ignore", &args.ignore)
        );
        let plan = self.plan("strict", &args.service, &query).await?;
        self.write(plan.batch, args.consent, &args.write).await
    }
}
