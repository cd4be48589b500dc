//! `export`: the resources that people wrote, as YAML that `apply` takes.

use crate::base::{
    args::Root,
    client::Client,
    fields::{hide_keys, meta, without_read_only_fields},
    inventory::{self, write_order},
    output,
    progress::Step,
    selector::Selector,
    server_config::ServerConfig,
};
use anyhow::Result;
use clap::Args;
use ikada_admission::import::is_copied;
use ikada_model::{
    Kind, Labels, dataplane::addresses::is_address_label, labels, mesh::make_behaviour_explicit,
};
use serde::Deserialize;
use serde_json::{Value, json};

/// `export`.
#[derive(Debug, Args)]
#[command(
    after_help = "The output has no times, status or computed labels, so two exports of the same \
                  state are equal. It leaves out what the control plane
generated, and what it got from its global or its zones. To move a whole control plane with its \
                  keys, use `migrate`.

Examples:
  ikadactl export > mesh.yaml
  ikadactl export --mesh shop -l team=payments > payments.yaml"
)]
pub struct Export {
    /// Export only this mesh and its resources
    #[arg(short, long)]
    mesh: Option<String>,
    /// Export only resources with these labels, as in `get`
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<Selector>,
    /// Also export Secrets and GlobalSecrets, which include the keys of all CAs, and the keys that
    /// are written into other resources
    #[arg(long)]
    include_secrets: bool,
    /// Also export Dataplanes, ZoneIngresses and ZoneEgresses
    #[arg(long)]
    include_proxies: bool,
}

fn portable(kind: Kind, resource: Value) -> Value {
    let mut resource = without_read_only_fields(resource);
    if let Some(all) = resource.get_mut("labels").and_then(Value::as_object_mut) {
        // The origin stays, because a zone with a global requires it.
        all.retain(|name, _| {
            ![
                labels::MESH,
                labels::ZONE,
                labels::ENV,
                labels::PROXY_TYPE,
                labels::KUBERNETES_UID,
            ]
            .contains(&name.as_str())
        });
        all.retain(|name, value| !is_address_label(name, value.as_str().unwrap_or_default()));
    }
    if let Some(fields) = resource.as_object_mut() {
        fields.retain(|name, value| name != "labels" || *value != json!({}));
    }
    if kind == Kind::Mesh {
        // The export has the default policies that still exist, and a deleted one must not come
        // back.
        resource["skipCreatingInitialPolicies"] = json!(["*"]);

        let mut labels = Labels::deserialize(&resource["labels"]).unwrap_or_default();
        make_behaviour_explicit(&mut labels);
        resource["labels"] = json!(labels);
    }
    resource
}

/// `ikadactl export`.
///
/// # Errors
/// A list cannot be read. Nothing is printed then.
pub async fn run(root: &Root, args: &Export) -> Result<()> {
    let client = Client::new(root)?;
    let meshes = inventory::chosen_meshes(&client, args.mesh.as_ref()).await?;
    let config: ServerConfig = client.get("/config").await?.ok()?.decode_leniently()?;
    let synced = if config.is_global() { "zone" } else { "global" };
    let is_wanted = |kind: &Kind| {
        let known = kind.descriptor();
        let is_secret = matches!(kind, Kind::Secret | Kind::GlobalSecret);
        let is_in_scope = args.mesh.is_none() || kind.is_mesh_scoped() || *kind == Kind::Mesh;
        is_copied(*kind)
            && *kind != Kind::Zone
            && is_in_scope
            && (args.include_secrets || !is_secret)
            && (args.include_proxies || !known.is_proxy())
    };
    let mut kinds: Vec<Kind> = Kind::all().filter(is_wanted).collect();
    kinds.sort_by_key(|kind| write_order(*kind));
    let mut text = String::new();
    for kind in kinds {
        let resources = match inventory::of_kind(&client, kind, &meshes).await {
            Err(e) if kind.descriptor().admin_only && !args.include_secrets => {
                output::warn(&format!("{kind} is left out: {e:#}"));
                None
            }
            resources => resources?,
        };
        let resources = resources.unwrap_or_default();
        let step = Step::counted(format!("Exporting {kind}"), resources.len());
        for listed in resources {
            step.advance(1);
            let mut resource = listed.parse()?;
            let meta = meta(&resource);
            let label = |name: &str| meta.labels.get(name).map(String::as_str);
            let is_generated = label(labels::MANAGED_BY)
                .is_some_and(|by| by.ends_with("-generator") || by == "k8s-controller")
                || kind == Kind::MeshTrust && resource["status"]["origin"]["kri"].is_string();
            let is_other_mesh = kind == Kind::Mesh && !meshes.contains(&meta.name);
            let is_selected = args
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches(&resource));
            if is_selected
                && !is_generated
                && !is_other_mesh
                && label(labels::ORIGIN) != Some(synced)
            {
                if !args.include_secrets && hide_keys(&mut resource) {
                    let advice = "only this control plane accepts its stand-in; move the key into \
                                  a Secret, or pass --include-secrets";
                    output::warn(&format!(
                        "the key in {kind} {:?} is left out, and {advice}",
                        meta.name
                    ));
                }
                if !text.is_empty() {
                    text += "---\n";
                }
                text += &output::resource_yaml(&portable(kind, resource))?;
            }
        }
    }
    output::write(text.as_bytes())
}
