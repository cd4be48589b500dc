//! `top`: live rates of calls, and the causes of their failures.

mod text;

use crate::base::{
    args::{Format, Output, Root},
    client::{Client, encode},
    names, output, progress,
    typed::print_report,
};
use anyhow::{Context, Result};
use clap::Args;
use ikada_api_types::top::Top as Answer;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The time between two answers of the live view.
const REFRESH: Duration = Duration::from_secs(2);
/// How long one sample waits for slow proxies, if the others have seen no call.
const FIRST_RATES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one sample waits for the cause of failures. A blocked ingress takes longest.
const DIAGNOSIS_TIME: Duration = Duration::from_secs(10);

/// `top`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Top {
    /// Show only the calls to this service, and all its instances; ZONE/NAME selects one zone
    service: Option<String>,
    /// Show only the calls of this service or Dataplane
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// On a global, read only the proxies of this zone
    #[arg(long)]
    zone: Option<String>,
    /// Mesh of the services
    #[arg(short, long, default_value = "default")]
    mesh: String,
    /// Rows of each table
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Print one sample and exit, as when the output is not a terminal or not a table
    #[arg(long)]
    once: bool,
    /// Measure for this long, and then print one sample; rates cover up to the last 15s
    #[arg(long, value_parser = ikada_cli::duration, value_name = "DURATION")]
    wait: Option<Duration>,
    #[command(flatten)]
    output: Output,
}

const EXAMPLES: &str = "\
The control plane reads Envoy's statistics while this runs. The rows with the most failures come \
first.

Examples:
  ikadactl top
  ikadactl top backend --client web
  ikadactl top backend --wait 10s -o json | jq '.instances[0]'";

impl Top {
    fn path(&self) -> String {
        let mut path = format!("/meshes/{}/_top?limit={}", encode(&self.mesh), self.limit);
        let filters = [
            ("service", &self.service),
            ("client", &self.client),
            ("zone", &self.zone),
        ];
        for (name, value) in filters {
            path.extend(value.iter().map(|it| format!("&{name}={}", encode(it))));
        }
        path
    }

    async fn ask(&self, client: &Client) -> Result<Answer> {
        let answer = client.get(&self.path()).await?;
        let answer = names::in_mesh(client, &self.mesh, answer.ok()).await?;
        serde_json::from_str(&answer.body).context("the control plane's answer cannot be read")
    }

    async fn sample(&self, client: &Client) -> Result<Answer> {
        let started = Instant::now();
        let wait = self.wait.unwrap_or_default();
        loop {
            let asked = Instant::now();
            let answer = self.ask(client).await?;
            let lacks_rates = answer.services.is_empty() && answer.pending > 0;
            let is_early = (lacks_rates && started.elapsed() < FIRST_RATES_TIMEOUT)
                || (answer.provisional && started.elapsed() < DIAGNOSIS_TIME);
            let left = wait.saturating_sub(asked - started);
            if !is_early && started.elapsed() >= wait {
                return Ok(answer);
            }
            sleep_until(asked + left.clamp(REFRESH / 2, REFRESH)).await;
        }
    }

    /// Only the first request must succeed. In an incident a node may fail, and the view goes on.
    async fn live(&self, client: &Client) -> Result<()> {
        let mut asked = Instant::now();
        let mut screen = text::render(&self.ask(client).await?, &self.mesh);
        let _pause = progress::pause();
        loop {
            output::clear_screen()?;
            output::write(screen.as_bytes())?;
            sleep_until(asked + REFRESH).await;
            asked = Instant::now();
            screen = match self.ask(client).await {
                Ok(answer) => text::render(&answer, &self.mesh),
                Err(error) => output::shown(&format!("Error: {error:#}\nTrying again.\n")),
            };
        }
    }
}

/// `ikadactl top`.
///
/// # Errors
/// The request fails, or the service, the client or the zone does not exist.
pub async fn run(root: &Root, args: &Top) -> Result<()> {
    let client = Client::new(root)?;
    let format = args.output.output;
    if format == Format::Table && output::is_terminal() && !args.once && args.wait.is_none() {
        return args.live(&client).await;
    }
    let answer = args.sample(&client).await?;
    print_report(format, &answer, |answer| text::render(answer, &args.mesh))
}
