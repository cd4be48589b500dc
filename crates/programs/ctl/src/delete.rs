//! `delete`.

use crate::{
    apply::gather,
    base::{
        args::{Root, types},
        batch::{self, WriteFlags},
        client::{Client, item},
        consent::ConsentFlags,
        drains::{Forecast, decides_about_plain_text},
        effect::split_warnings,
        names::{absence, locate, require_mesh, subject},
        output,
    },
};
use anyhow::{Context, Result, bail};
use clap::Args;
use ikada_api_types::batch::{BatchRequest, ResourceId};
use ikada_cli::Pairs;
use ikada_model::{Key, Kind};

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
}

impl Delete {
    /// `meshes` are deleted by the same command, so they may be gone too. Any other missing mesh
    /// may be misspelt.
    async fn missing(&self, client: &Client, key: &Key, meshes: &[String]) -> Result<()> {
        if self.ignore_not_found {
            let needs_mesh =
                key.kind.is_mesh_scoped() && !meshes.iter().any(|mesh| **mesh == *key.mesh);
            return if needs_mesh {
                require_mesh(client, &key.mesh).await
            } else {
                Ok(())
            };
        }
        bail!(
            "there is no {} with name {:?}{}",
            key.kind,
            &*key.name,
            absence(client, key.kind, &key.mesh, &key.name).await
        )
    }

    /// Deletes resources in one atomic write.
    async fn together(&self, client: &Client, all: Vec<(Key, String)>) -> Result<()> {
        let meshes = Vec::from_iter(
            all.iter()
                .filter(|(key, _)| key.kind == Kind::Mesh)
                .map(|(key, _)| key.name.to_string()),
        );
        let mut delete = Vec::new();
        for (key, path) in all {
            let answer = client.get(&path).await?;
            if answer.is_absent() {
                self.missing(client, &key, &meshes).await?;
                // An earlier run may have deleted it without a confirmation.
                if self.write.wait {
                    delete.push(ResourceId::from(&key));
                }
            } else {
                // A synced resource is stored under another name. Whoever may not read it can still
                // delete it by that name.
                let stored = answer.ok().and_then(|answer| answer.decode::<ResourceId>());
                delete.push(stored.unwrap_or_else(|_| ResourceId::from(&key)));
            }
        }
        if delete.is_empty() {
            return output::line("Nothing had to change.");
        }
        warn_of_lockouts(client, &delete).await;

        let request = BatchRequest {
            delete,
            message: self.write.message.clone().unwrap_or_default(),
            ..Default::default()
        };
        batch::write(client, "/_batch", &request, self.consent, &self.write).await
    }
}

async fn warn_of_lockouts(client: &Client, delete: &[ResourceId]) {
    // The sidecars of a deleted mesh reject nobody.
    let mut kinds = delete.iter().filter_map(|id| Kind::by_name(&id.kind));
    if kinds.any(|kind| kind != Kind::Mesh && decides_about_plain_text(kind)) {
        let request = BatchRequest {
            delete: delete.to_vec(),
            ..BatchRequest::default()
        };
        Forecast::ask(client, request).await.warn_of_lockouts();
    }
}

/// `ikadactl delete`.
///
/// # Errors
/// The type or a resource does not exist, or the deletion is refused.
pub async fn run(root: &Root, args: &Delete) -> Result<()> {
    let Some(kind) = &args.kind else {
        let all = gather(Some(root), &args.file, &args.vars, &args.mesh).await?;
        let all = all
            .iter()
            .map(|r| (r.key(), item(r.kind, &r.mesh, &r.name)))
            .collect();
        return args.together(&Client::new(root)?, all).await;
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
        return args.together(&client, vec![(key, path)]).await;
    }
    warn_of_lockouts(&client, &[ResourceId::from(&key)]).await;

    let answer = client.delete(&path).await?;
    if answer.is_absent() {
        return args.missing(&client, &key, &[]).await;
    }
    let answer = answer.ok()?;
    let of_body = answer.body_warnings();
    let (lasting, _) = split_warnings(&answer);
    for warning in of_body.iter().map(String::as_str).chain(lasting) {
        output::warn(warning);
    }
    output::line(&format!("deleted {kind} {name:?}"))
}
