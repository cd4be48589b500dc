//! `delete`.

use crate::{
    apply::Files,
    base::{
        args::{Root, types},
        batch::{self, PartsFlag, WriteFlags},
        client::Client,
        consent::ConsentFlags,
        drains::{Forecast, needs_forecast},
        effect::split_warnings,
        names::{absence, locate, require_mesh, subject},
        output,
    },
};
use anyhow::{Context, Result, bail};
use clap::Args;
use ikada_api_types::batch::{BatchRequest, ItemOutcome, ResourceId};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind};
use std::collections::{BTreeSet, HashSet};

const EXAMPLES: &str = "The resources of files are deleted together, or none of them is.
On a terminal, deleting a mesh first shows what it holds, and asks.

Examples:
  ikadactl delete mesh demo
  ikadactl delete meshtimeout/slow -m demo
  ikadactl delete meshtrafficpermission allow-batch --wait --require-all
  ikadactl delete -f policies/ --dry-run";

/// `delete`.
#[derive(Debug, Args)]
#[command(after_help = format!("{EXAMPLES}\n\n{}", types()))]
pub struct Delete {
    /// Type, singular or plural (mesh, dataplanes, meshtimeouts, ...), or TYPE/NAME
    #[arg(
        value_name = "TYPE",
        required_unless_present = "file",
        conflicts_with = "file"
    )]
    pub kind: Option<String>,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a
    /// zone
    pub name: Option<String>,
    /// Delete the resources of a file, a directory, an http(s) URL, or - for standard input
    /// (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-")]
    pub file: Vec<String>,
    /// Template variables of the files (repeatable)
    #[arg(short = 'v', long = "var", value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs, requires = "file")]
    pub vars: Vec<Pairs>,
    /// Mesh of the resources
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    #[command(flatten)]
    pub consent: ConsentFlags,
    /// Succeed if a resource does not exist. Its mesh must exist, unless the files have it too
    #[arg(long)]
    pub ignore_not_found: bool,
    #[command(flatten)]
    pub write: WriteFlags,
    #[command(flatten)]
    pub parts: PartsFlag,
}

impl Delete {
    /// Decides about resources that do not exist. `named` has all of the command. A mesh among
    /// those may be gone too, but any other missing mesh may be misspelt.
    async fn missing(&self, client: &Client, absent: &[Key], named: &[Key]) -> Result<()> {
        if let Some(key) = absent.first().filter(|_| !self.ignore_not_found) {
            bail!(
                "there is no {} with name {:?}{}",
                key.kind,
                &*key.name,
                absence(client, key.kind, &key.mesh, &key.name).await
            );
        }

        let in_mesh = absent.iter().filter(|key| key.kind.is_mesh_scoped());
        let mut meshes = BTreeSet::from_iter(in_mesh.map(|key| &key.mesh));
        for deleted in named.iter().filter(|key| key.kind == Kind::Mesh) {
            meshes.remove(&deleted.name);
        }
        for mesh in meshes {
            require_mesh(client, mesh).await?;
        }
        Ok(())
    }

    /// Deletes the resources of files. A dry run says which of them exist.
    async fn of_files(&self, client: &Client, keys: &[Key]) -> Result<()> {
        let mut request = deletion(keys.iter().map(ResourceId::from).collect());
        let route = self.parts.route("/_batch");
        let preview = batch::dry_run(client, route, &request).await?;

        let unchanged = preview.items.iter();
        let unchanged = unchanged.filter(|item| item.outcome == ItemOutcome::Unchanged);
        let absent_ids: HashSet<&ResourceId> = unchanged.map(|item| &item.id).collect();
        let named = keys.iter().zip(&request.delete);
        let absent = named.filter(|(_, id)| absent_ids.contains(id));
        let absent = Vec::from_iter(absent.map(|(key, _)| key.clone()));
        self.missing(client, &absent, keys).await?;

        // An earlier run may have deleted them without a confirmation.
        if !self.write.wait {
            request.delete.retain(|id| !absent_ids.contains(id));
        }

        warn_of_closed_connections(client, &request.delete).await;
        self.together(client, request).await
    }

    /// Deletes the resource at a path through a batch.
    async fn of_path(&self, client: &Client, key: Key, path: &str) -> Result<()> {
        let answer = client.get(path).await?;
        let mut delete = vec![ResourceId::from(&key)];
        if answer.is_absent() {
            self.missing(client, &[key], &[]).await?;
            // An earlier run may have deleted it without a confirmation.
            if !self.write.wait {
                delete.clear();
            }
        } else if let Ok(stored) = answer.ok().and_then(|answer| answer.decode()) {
            // A synced resource is stored under another name. Whoever may not read it can still
            // delete it by that name.
            delete = vec![stored];
        }

        warn_of_closed_connections(client, &delete).await;
        self.together(client, deletion(delete)).await
    }

    async fn together(&self, client: &Client, mut request: BatchRequest) -> Result<()> {
        if request.delete.is_empty() {
            return output::line("Nothing had to change.");
        }

        request.message = self.write.message.clone().unwrap_or_default();
        let route = self.parts.route("/_batch");
        batch::write(client, route, &request, self.consent, &self.write).await
    }
}

fn deletion(delete: Vec<ResourceId>) -> BatchRequest {
    BatchRequest {
        delete,
        ..BatchRequest::default()
    }
}

async fn warn_of_closed_connections(client: &Client, delete: &[ResourceId]) {
    let mut kinds = delete.iter().filter_map(|id| Kind::by_name(&id.kind));
    // The sidecars of a deleted mesh get no new configuration.
    if kinds.any(|kind| kind != Kind::Mesh && needs_forecast(kind)) {
        let forecast = Forecast::ask(client, deletion(delete.to_vec())).await;
        forecast.warn();
    }
}

/// `ikadactl delete`.
///
/// # Errors
/// The type or a resource does not exist, or the deletion is refused.
pub async fn run(root: &Root, args: &Delete) -> Result<()> {
    let Some(kind) = &args.kind else {
        let files = Files::open(Some(root), &args.file, &args.vars, &args.mesh).await?;
        let mut keys = Vec::new();
        files.read(|valid| keys.push(valid.resource.key())).await?;
        return args.of_files(&Client::new(root)?, &keys).await;
    };
    let (kind, name) = subject(kind, args.name.as_deref())?;
    let name =
        name.context("name a resource, as in `delete meshtimeout slow`, or a file with -f")?;
    let client = Client::new(root)?;
    let key = Key::new(kind, &args.mesh, name);
    let path = locate(&client, kind, &args.mesh, name).await?;
    let write = &args.write;
    let needs_batch =
        args.consent.dry_run || write.wait || write.message.is_some() || write.preview_id.is_some();
    let shows_contents = kind == Kind::Mesh && args.consent.can_ask();
    if needs_batch || (shows_contents && batch::is_supported(&client).await?) {
        return args.of_path(&client, key, &path).await;
    }
    warn_of_closed_connections(&client, &[ResourceId::from(&key)]).await;

    let answer = client.delete(&path).await?;
    if answer.is_absent() {
        return args.missing(&client, &[key], &[]).await;
    }
    let answer = answer.ok()?;
    let of_body = answer.body_warnings();
    let (lasting, _) = split_warnings(&answer);
    for warning in of_body.iter().map(String::as_str).chain(lasting) {
        output::warn(warning);
    }
    output::line(&format!("deleted {kind} {name:?}"))
}
