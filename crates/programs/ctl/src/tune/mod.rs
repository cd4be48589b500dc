//! `tune`: measures what the tuning page is about, and proposes changes. Only `tune permissions`
//! can write them.

mod concurrency;
mod permissions;
mod reachable;
mod settings;
mod survey;

use crate::{
    base::{
        args::{Format, Root},
        client::Client,
        inventory,
        progress::Step,
        typed,
    },
    cluster,
};
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use ikada_api_types::{cluster::TuneRequest, cluster_status::TuneReport};
use ikada_traffic::span;
use serde::Serialize;
use std::{process::ExitCode, time::Duration};

/// The most rows of one table in the whole report.
const MAX_ROWS: usize = 20;

/// `tune`.
#[derive(Debug, Args)]
#[command(
    after_help = "The report covers replication, the xDS refresh interval, Envoy's concurrency and \
                  reachable services.
It reads the statistics of every connected Envoy, and changes nothing.

Examples:
  ikadactl tune
  ikadactl tune --mesh shop -o json
  ikadactl tune reachable web
  ikadactl tune permissions"
)]
pub struct Tune {
    #[command(subcommand)]
    what: Option<What>,
    /// Look only at the proxies of this mesh [default: all meshes, or for permissions the mesh
    /// default]
    #[arg(short, long, global = true)]
    mesh: Option<String>,
    /// Trust the observed calls of a workload only when one of its Envoys has run for this long
    #[arg(long, global = true, value_parser = ikada_cli::duration, default_value = "1h", value_name = "DURATION")]
    min_observed: Duration,
    /// Stop asking Envoys after this time. The workloads of the remaining ones get no proposal
    #[arg(long, global = true, value_parser = ikada_cli::duration, default_value = "10m", value_name = "DURATION")]
    time_limit: Duration,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Propose each workload's reachable services from the calls that its Envoys have seen
    #[command(
        after_help = "A workload's list has every service that any of its Envoys has called since \
                      it started.
Add the services that it calls less often than that, for example in a monthly job or only after a \
                      failure.

Examples:
  ikadactl tune reachable
  ikadactl tune reachable web checkout --min-observed 168h
  ikadactl tune reachable web --print-dataplanes | ikadactl apply -f -"
    )]
    Reachable(Reachable),
    /// Replace the permissions that allow every client by ones that allow the calls that the Envoys
    /// have seen
    Permissions(permissions::Permissions),
}

#[derive(Debug, Args)]
struct Reachable {
    /// Workloads, by their kuma.io/workload label or else their service [default: all]
    #[arg(value_name = "WORKLOAD")]
    workloads: Vec<String>,
    /// Also propose a list if some of the workload's proxies cannot be asked. Their calls are then
    /// missing from it
    #[arg(long)]
    partial: bool,
    /// Print only the changed Dataplanes, as YAML for apply
    #[arg(long, conflicts_with = "output")]
    print_dataplanes: bool,
}

/// A part of the report. One that fails, for example for lack of a permission, does not hide the
/// others.
#[derive(Serialize)]
#[serde(untagged)]
enum Section<T> {
    Done(T),
    Failed { error: String },
}

impl<T> Section<T> {
    fn of(result: Result<T>) -> Section<T> {
        result.map_or_else(
            |error| Section::Failed {
                error: format!("{error:#}"),
            },
            Section::Done,
        )
    }

    fn text(&self, title: &str, text: impl FnOnce(&T) -> String) -> String {
        let body = match self {
            Section::Done(done) => text(done),
            Section::Failed { error } => format!("This could not be checked: {error}\n"),
        };
        format!("{title}\n{}\n{body}", "=".repeat(title.len()))
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    reachable_services: Section<reachable::Report>,
    replication: Section<TuneReport>,
    refresh_interval: Section<settings::RefreshInterval>,
    concurrency: concurrency::Report,
}

/// `ikadactl tune`.
///
/// # Errors
/// The proxies cannot be listed, or a workload that was named does not exist.
pub async fn run(root: &Root, args: &Tune) -> Result<ExitCode> {
    let client = Client::new(root)?;
    match &args.what {
        Some(What::Permissions(wanted)) => permissions::run(&client, args, wanted).await,
        _ => report(client, args).await.map(|()| ExitCode::SUCCESS),
    }
}

async fn report(client: Client, args: &Tune) -> Result<()> {
    let meshes = inventory::chosen_meshes(&client, args.mesh.as_ref()).await?;
    let settings = settings::Settings::read(&client).await;
    let Some(What::Reachable(wanted)) = &args.what else {
        let mut workloads = survey::workloads(&client, &meshes, &[]).await?;
        survey::ask(&client, &mut workloads, args.time_limit).await;
        let reachable = reachable::Report::new(
            &client,
            &workloads,
            args.min_observed,
            false,
            settings.as_ref().ok(),
        )
        .await;
        let replication = async {
            let _step = Step::new("Measuring replication");
            client
                .post("/cluster/tune", &TuneRequest { apply: false })
                .await?
                .ok()?
                .decode::<TuneReport>()
        }
        .await;
        let report = Report {
            reachable_services: Section::of(reachable),
            replication: Section::of(replication),
            refresh_interval: Section::of(settings.map(|settings| settings.refresh_interval())),
            concurrency: concurrency::Report::new(&workloads),
        };
        return typed::print_as_value(args.output, &report, Report::text);
    };

    let mut workloads = survey::workloads(&client, &meshes, &wanted.workloads).await?;
    if let Some(name) = wanted
        .workloads
        .iter()
        .find(|name| workloads.iter().all(|workload| workload.name != **name))
    {
        bail!(
            "there is no workload {name:?}: a workload is named by its kuma.io/workload label, or \
             else by its service"
        );
    }
    if wanted.print_dataplanes && settings.as_ref().is_ok_and(|settings| settings.is_global) {
        bail!(
            "Dataplanes cannot be changed on a global: run this command against the zone's \
             control plane"
        );
    }
    workloads.retain(survey::Workload::is_transparent);
    survey::ask(&client, &mut workloads, args.time_limit).await;
    let report = reachable::Report::new(
        &client,
        &workloads,
        args.min_observed,
        wanted.partial,
        settings.as_ref().ok(),
    )
    .await?;
    if wanted.print_dataplanes {
        return report.print_dataplanes(&client).await;
    }
    let changes = report.changes()?;
    typed::print_as_value(args.output, &report, |report| {
        report.summary(usize::MAX) + &changes
    })
}

impl Report {
    fn text(&self) -> String {
        let more = "`ikadactl tune reachable` prints the lists.\n";
        let sections = [
            self.replication.text("Replication", cluster::show::tune),
            self.refresh_interval
                .text("xDS refresh interval", |interval| {
                    format!("{}\n", interval.advice)
                }),
            Section::Done(&self.concurrency)
                .text("Envoy concurrency", |report| report.text(MAX_ROWS)),
            self.reachable_services
                .text("Reachable services", |report| {
                    report.summary(MAX_ROWS) + if report.has_changes() { more } else { "" }
                }),
        ];
        sections.join("\n")
    }
}

/// A table with at most `limit` rows.
fn bounded_table(header: &[&str], mut rows: Vec<Vec<String>>, limit: usize) -> String {
    let more = rows.len().saturating_sub(limit);
    rows.truncate(limit);
    crate::base::table::render(header, &rows)
        + &if more == 0 {
            String::new()
        } else {
            format!("and {more} more, which -o json lists\n")
        }
}
