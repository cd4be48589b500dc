//! The kinds and fields that a global can store.
//!
//! Kuma has no endpoint for a kind that it lacks, and drops an unknown field without an error. A
//! permission that moved there without its `method` would allow every method.

use super::plan::Item;
use crate::base::{client::Client, inventory, server_config::ServerConfig};
use anyhow::{Context, Result};
use ikada_model::{Kind, kind::kds, own_fields};
use serde_json::Value;

/// The default is a global of this release, which lacks nothing.
#[derive(Default)]
pub struct GlobalSupport {
    is_kuma: bool,
    missing_kinds: Vec<Kind>,
}

impl GlobalSupport {
    /// `config` is the global's.
    pub async fn read(global: &Client, config: &ServerConfig) -> Result<GlobalSupport> {
        // Every global has meshes and secrets. A join that could not list them would replace them.
        let optional = synced_kinds().filter(|kind| !matches!(kind, Kind::Mesh | Kind::Secret));

        let mut missing_kinds = Vec::new();
        for kind in optional {
            let path = format!("/{}", kind.descriptor().path);
            let count = inventory::count(global, &path)
                .await
                .with_context(|| format!("cannot read {}{path}", global.address()))?;
            if count.is_none() {
                missing_kinds.push(kind);
            }
        }

        Ok(GlobalSupport {
            is_kuma: config.raft.is_none(),
            missing_kinds,
        })
    }

    /// The kinds that a join compares between the zone and this global.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        synced_kinds().filter(|kind| !self.missing_kinds.contains(kind))
    }

    /// Returns why the global cannot store all of a resource, or `None` if it can.
    pub fn obstacle(&self, item: &Item) -> Option<String> {
        if self.missing_kinds.contains(&item.kind) {
            return Some("the global does not know this type".to_owned());
        }
        if !self.is_kuma {
            return None;
        }

        // A Mesh and the other older kinds have their fields at the top level.
        let content = Value::Object(item.content.clone());
        let spec = content.get("spec").unwrap_or(&content);
        let fields: Vec<&str> = own_fields::ALL
            .iter()
            .filter(|field| field.kind == item.kind && field.is_set(spec))
            .map(|field| field.name)
            .collect();
        (!fields.is_empty()).then(|| format!("Kuma does not know {}", fields.join(", ")))
    }
}

fn synced_kinds() -> impl Iterator<Item = Kind> {
    Kind::all()
        .filter(|kind| kind.descriptor().has(kds::CONSUMED_BY_ZONE) && !kind.descriptor().read_only)
        .filter(|kind| !matches!(kind, Kind::Config | Kind::GlobalSecret))
}
