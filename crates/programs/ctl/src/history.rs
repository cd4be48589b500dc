//! `history` and `rollback`.

use crate::base::{
    args::{Format, Root},
    batch::{self, PartsFlag, WriteFlags},
    client::{self, Client, encode},
    consent::ConsentFlags,
    drains::Forecast,
    names, output, table,
};
use clap::Args;
use ikada_api_types::{
    batch::{ResourceId, RollbackRequest},
    history::{HistoryEntry, HistoryPage, HistorySource},
};
use ikada_model::{Key, Kind};
use serde_json::Value;

/// `history`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ikadactl history
  ikadactl history --all-meshes --limit 100
  ikadactl history meshtimeout slow-backend
  ikadactl history meshtimeout slow-backend --revision 1204")]
pub struct History {
    /// Show only resources of this type
    #[arg(value_name = "TYPE")]
    pub kind: Option<String>,
    /// Show only the resource with this name
    pub name: Option<String>,
    /// Mesh of the resources
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// Show the changes of all meshes, and of global resources
    #[arg(short = 'A', long, conflicts_with_all = ["mesh", "name"])]
    pub all_meshes: bool,
    /// Print the resource as it was at this revision
    #[arg(long, requires = "name", conflicts_with_all = ["limit", "before"])]
    pub revision: Option<u64>,
    /// Show this many changes (1 to 1000). A revision is always shown whole
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: u32,
    /// Show only changes before this revision
    #[arg(long, value_name = "REVISION")]
    pub before: Option<u64>,
    /// Output format. YAML and JSON include each resource before and after the change
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

/// `rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "A rollback is one atomic write and gets a new revision, so it can be rolled \
                  back too, with --revision. Repeating the command changes nothing.
With --all, policies that were created after the revision are deleted. Secrets and proxies are \
                  never changed.

Examples:
  ikadactl rollback meshtimeout slow-backend
  ikadactl rollback meshtimeout slow-backend --revision 1204
  ikadactl rollback meshtrafficpermission clients-of-db --wait --require-all
  ikadactl rollback --all --mesh shop --revision 1204 --dry-run
  ikadactl rollback --all --mesh shop --revision 1204 --wait"
)]
pub struct Rollback {
    /// Type of the resource
    #[arg(
        value_name = "TYPE",
        required_unless_present = "all",
        requires = "name"
    )]
    pub kind: Option<String>,
    /// Name of the resource
    pub name: Option<String>,
    /// Roll back the mesh and everything in it that has a history
    #[arg(long, conflicts_with = "kind", requires = "revision")]
    pub all: bool,
    /// With --all, leave the Mesh resource itself as it is
    #[arg(long, conflicts_with = "kind")]
    pub keep_mesh: bool,
    /// Mesh of the resources
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// Return to the state at this revision. Without it, the resource's latest change is undone
    #[arg(long)]
    pub revision: Option<u64>,
    #[command(flatten)]
    pub consent: ConsentFlags,
    #[command(flatten)]
    pub write: WriteFlags,
    #[command(flatten)]
    pub parts: PartsFlag,
}

fn row(entry: &HistoryEntry) -> Vec<String> {
    let author = match entry.source {
        HistorySource::Api => entry.author.clone(),
        HistorySource::Kds => format!("{} (KDS)", entry.author),
        HistorySource::ControlPlane => "(control plane)".to_owned(),
        HistorySource::Unknown => "(unknown)".to_owned(),
    };
    let seconds = entry
        .time
        .split_once('.')
        .map_or_else(|| entry.time.clone(), |(seconds, _)| format!("{seconds}Z"));
    let change = format!("{:?}", entry.change).to_lowercase();
    let id = entry.id.clone();
    vec![
        entry.revision.to_string(),
        seconds,
        author,
        change,
        id.kind,
        id.mesh,
        id.name,
        entry.message.clone(),
    ]
}

/// The table of changes.
pub fn table_of(entries: &[HistoryEntry]) -> String {
    let header = [
        "REVISION", "TIME", "AUTHOR", "CHANGE", "TYPE", "MESH", "NAME", "MESSAGE",
    ];
    table::render(&header, &entries.iter().map(row).collect::<Vec<_>>())
}

fn print(value: &Value, format: Format) -> anyhow::Result<()> {
    match format {
        Format::Json => output::line(&output::pretty_json(&value.to_string())),
        Format::Yaml | Format::Table => output::write(output::yaml(value)?.as_bytes()),
    }
}

/// `ikadactl history`.
///
/// # Errors
/// The call fails, or the history does not cover the revision.
pub async fn list(root: &Root, args: &History) -> anyhow::Result<()> {
    let client = Client::new(root)?;
    let kind = args.kind.as_deref().map(client::kind).transpose()?;
    if let (Some(kind), Some(name), Some(revision)) = (kind, &args.name, args.revision) {
        // Kuma would ignore the parameter and return the current version.
        let probe = format!("/_history?size=1&type={kind}&name={}", encode(name));
        batch::get::<HistoryPage>(&client, &probe).await?;
        let path = format!(
            "{}?revision={revision}",
            client::item(kind, &args.mesh, name)
        );
        return print(&client.get(&path).await?.ok()?.json()?, args.output);
    }
    let is_table = matches!(args.output, Format::Table);
    let mesh =
        (!args.all_meshes && kind.is_none_or(Kind::is_mesh_scoped)).then(|| args.mesh.clone());
    let filters = [
        ("type", kind.map(|k| k.to_string())),
        ("name", args.name.clone()),
        ("mesh", mesh.clone()),
        ("before", args.before.map(|r| r.to_string())),
    ];
    let filters: Vec<String> = filters
        .into_iter()
        .filter_map(|(name, value)| Some(format!("&{name}={}", encode(&value?))))
        .collect();
    let path = format!(
        "/_history?size={}&content={}{}",
        args.limit,
        !is_table,
        filters.concat()
    );
    let page: HistoryPage = batch::get(&client, &path).await?;
    // A deleted mesh or resource still has its history.
    if page.items.is_empty() && args.before.is_none() {
        if let Some(mesh) = &mesh {
            names::require_mesh(&client, mesh).await?;
        }
        if let Some((kind, name)) = kind.zip(args.name.as_ref()) {
            names::locate_existing(&client, kind, &args.mesh, name).await?;
        }
    }
    if !is_table {
        return print(&serde_json::to_value(&page)?, args.output);
    }
    output::write(table_of(&page.items).as_bytes())?;
    if let Some(before) = page.next_before {
        output::note(format_args!(
            "There are older changes: run the same command with --before {before}.\n"
        ));
    }
    Ok(())
}

/// `ikadactl rollback`.
///
/// # Errors
/// The rollback is rejected, or the wait for the proxies fails.
pub async fn rollback(root: &Root, args: &Rollback) -> anyhow::Result<()> {
    let kind = args.kind.as_deref().map(client::kind).transpose()?;
    if let (Some(Kind::Mesh), Some(name)) = (kind, &args.name) {
        output::warn(&format!(
            "this covers only the Mesh resource; for its policies too, use `ikadactl rollback \
             --all --mesh {name} --revision N`"
        ));
    }
    let request = RollbackRequest {
        resource: kind
            .zip(args.name.as_deref())
            .map(|(kind, name)| ResourceId::from(&Key::new(kind, &args.mesh, name))),
        mesh: args.all.then(|| args.mesh.clone()),
        keep_mesh: args.keep_mesh,
        revision: args.revision,
        message: args.write.message.clone().unwrap_or_default(),
        ..RollbackRequest::default()
    };

    let client = Client::new(root)?;
    let forecast = Forecast::ask_about_rollback(&client, request.clone()).await;
    forecast.warn();

    let route = args.parts.route("/_rollback");
    batch::write(&client, route, &request, args.consent, &args.write).await
}
