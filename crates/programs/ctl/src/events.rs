//! `events`: what happened, in the order of time.

use crate::base::{
    args::{Format, Root},
    batch,
    client::{Client, encode},
    names, output,
    progress::Step,
    table,
    typed::print_report,
};
use anyhow::bail;
use clap::{Args, builder::PossibleValuesParser};
use ikada_api_types::events::{Event, EventKind, MissingEvents, Timeline};
use ikada_model::{Kind, Timestamp};
use std::{collections::HashSet, time::Duration};

/// The time between two requests of `--follow`.
const POLL: Duration = Duration::from_secs(2);
/// The most events in one answer.
const MAX_SIZE: u32 = 1000;
/// `--follow` forgets events that have left the timeline when it has seen so many.
const MAX_SEEN: usize = 20_000;

const HEADER: [&str; 6] = ["TIME", "ZONE", "KIND", "SUBJECT", "COUNT", "MESSAGE"];

/// `events`.
#[derive(Debug, Args)]
#[command(
    after_help = "On a global, the timeline has the events of all zones. A warning says what it \
                  lacks.

Examples:
  ikadactl events
  ikadactl events --since 15m --zone west
  ikadactl events --kind proxy-rejected,client-rejected
  ikadactl events --mesh shop --follow
  ikadactl events --since 2026-01-31T08:00:00Z -o json"
)]
pub struct Events {
    /// Show only events since a time in RFC 3339, or of a last period such as 15m
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Leave out the events of other meshes [default: all meshes]
    #[arg(short, long)]
    pub mesh: Option<String>,
    /// Show only the events of this zone
    #[arg(long)]
    pub zone: Option<String>,
    /// Show only events about the proxy, zone or policy with this name
    #[arg(long)]
    pub name: Option<String>,
    /// Show only events of these kinds, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(EventKind::NAMES))]
    pub kind: Vec<String>,
    /// Show the newest so many events (1 to 1000)
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: u32,
    /// Keep running, and print each new event. JSON then has one event on each line
    #[arg(short, long)]
    pub follow: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

async fn fetch(client: &Client, args: &Events, size: u32) -> anyhow::Result<Timeline> {
    let filters = [
        ("since", &args.since),
        ("mesh", &args.mesh),
        ("zone", &args.zone),
        ("name", &args.name),
    ];
    let query: String = filters
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.as_ref()?)))
        .chain(args.kind.iter().map(|kind| ("kind", kind)))
        .flat_map(|(name, value)| [format!("&{name}="), encode(value)])
        .collect();
    let path = format!("/_events?size={size}{query}");
    batch::get(client, &path).await
}

fn whole_seconds(time: Timestamp) -> String {
    Timestamp(time.seconds() * 1_000_000_000).to_string()
}

fn row(event: &Event) -> Vec<String> {
    let subject = match &event.resource {
        Some(resource) => resource.to_string(),
        None if event.address.is_empty() => "cluster".to_owned(),
        None => format!("client {}", event.address),
    };
    let mut notes = Vec::new();
    if event.resource.is_some() && !event.address.is_empty() {
        notes.push(format!("from {}", event.address));
    }
    if event.ongoing {
        notes.push("still trying".to_owned());
    } else if event.count > 1 {
        notes.push(format!("until {}", whole_seconds(event.last_time)));
    }
    let message = if notes.is_empty() {
        event.message.clone()
    } else {
        format!("{} ({})", event.message, notes.join(", "))
    };
    let zone = Some(&*event.zone).filter(|zone| !zone.is_empty());
    vec![
        whole_seconds(event.time),
        zone.unwrap_or("(global)").to_owned(),
        event.kind.name().to_owned(),
        subject,
        event.count.to_string(),
        message,
    ]
}

/// A name that is mistyped must not look like a quiet mesh or zone.
async fn require_filters_exist(client: &Client, args: &Events) -> anyhow::Result<()> {
    if let Some(mesh) = &args.mesh {
        names::require_mesh(client, mesh).await?;
    }
    let Some(zone) = &args.zone else {
        return Ok(());
    };
    let path = format!("/_events?size=1&zone={}", encode(zone));
    let any: Timeline = batch::get(client, &path).await?;
    let stored = crate::base::client::item(Kind::Zone, "", zone);
    if any.items.is_empty() && client.get(&stored).await?.status == reqwest::StatusCode::NOT_FOUND {
        bail!(
            "this control plane has no events of a zone {zone:?}; a global has those of all zones"
        );
    }
    Ok(())
}

/// Prints each event once, oldest first.
#[derive(Default)]
struct Follower {
    seen: HashSet<(String, String)>,
    /// The rows that have set the widths of the columns.
    widest: Vec<String>,
    missing: Vec<MissingEvents>,
}

impl Follower {
    /// Prints at most `limit` of the events that are new.
    fn print(&mut self, timeline: Timeline, limit: usize, format: Format) -> anyhow::Result<()> {
        let identity = |event: &Event| (event.zone.clone(), event.id.clone());
        let mut news: Vec<&Event> = timeline.items.iter().collect();
        news.retain(|event| self.seen.insert(identity(event)));
        news.truncate(limit);
        news.reverse();
        match format {
            Format::Table => self.print_rows(news.into_iter().map(row).collect())?,
            Format::Json => {
                for event in news {
                    let line = serde_json::to_string(event)?;
                    output::line(&ikada_model::escape::escape_json(&line))?;
                }
            }
            Format::Yaml => {
                for event in news {
                    let document = output::yaml(&serde_json::to_value(event)?)?;
                    output::write(format!("---\n{document}").as_bytes())?;
                }
            }
        }
        if self.seen.len() > MAX_SEEN {
            self.seen = timeline.items.iter().map(identity).collect();
        }
        let is_new = |missing: &&MissingEvents| {
            let is_same = |known: &MissingEvents| {
                known.reason == missing.reason && known.zone == missing.zone
            };
            !self.missing.iter().any(is_same)
        };
        for missing in timeline.missing.iter().filter(is_new) {
            output::warn(&missing.message);
        }
        self.missing = timeline.missing;
        Ok(())
    }

    /// Only the first call prints the header. Columns never get narrower.
    fn print_rows(&mut self, mut rows: Vec<Vec<String>>) -> anyhow::Result<()> {
        let skipped = usize::from(!self.widest.is_empty());
        self.widest.resize(HEADER.len(), String::new());
        for row in &rows {
            for (widest, cell) in self.widest.iter_mut().zip(row) {
                if cell.len() > widest.len() {
                    widest.clone_from(cell);
                }
            }
        }
        let count = rows.len();
        rows.push(self.widest.clone());
        let table = table::render(&HEADER, &rows);
        table
            .lines()
            .take(count + 1)
            .skip(skipped)
            .try_for_each(output::line)
    }
}

/// Events can arrive late, as when a zone reconnects, so each request asks for the whole timeline.
async fn follow(client: &Client, args: &Events, first: Timeline) -> anyhow::Result<()> {
    let _step = Step::new("Waiting for events");
    let mut follower = Follower::default();
    follower.print(first, args.limit as usize, args.output)?;
    let mut is_failing = false;
    loop {
        tokio::time::sleep(POLL).await;
        match fetch(client, args, MAX_SIZE).await {
            Ok(timeline) => {
                is_failing = false;
                follower.print(timeline, usize::MAX, args.output)?;
            }
            Err(_) if is_failing => {}
            Err(error) => {
                is_failing = true;
                output::warn(&format!("{error:#}; trying again"));
            }
        }
    }
}

/// `ikadactl events`.
///
/// # Errors
/// The first call fails, or the mesh or the zone does not exist.
pub async fn run(root: &Root, args: &Events) -> anyhow::Result<()> {
    let client = Client::new(root)?;
    let size = if args.follow { MAX_SIZE } else { args.limit };
    let timeline = fetch(&client, args, size).await?;
    // A deleted mesh or zone still has its events.
    let is_about_filters = |event: &Event| {
        let mesh = event.resource.as_ref().map(|resource| &resource.mesh);
        args.mesh.is_none() || args.mesh.as_ref() == mesh
    };
    if !timeline.items.iter().any(is_about_filters) {
        require_filters_exist(&client, args).await?;
    }
    if args.follow {
        return follow(&client, args, timeline).await;
    }
    print_report(args.output, &timeline, |timeline| {
        let rows: Vec<_> = timeline.items.iter().rev().map(row).collect();
        table::render(&HEADER, &rows)
    })?;
    if args.output == Format::Table && timeline.truncated {
        output::note_line("There are older events: raise --limit, or add a filter.");
    }
    for missing in &timeline.missing {
        output::warn(&missing.message);
    }
    Ok(())
}
