//! Everything that a migration reads from one control plane.

use crate::base::{
    client::{Client, encode},
    fields::meta,
    inventory, lenient,
    server_config::ServerConfig,
};
use anyhow::{Context, Result, ensure};
use ikada_admission::import::is_copied;
use ikada_api_types::system::ServerInfo;
use ikada_model::{Json, Key, Kind, labels, mesh::MeshMode};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A DataplaneInsight or a ZoneInsight.
#[derive(Default, Deserialize)]
struct Insight {
    subscriptions: Vec<Subscription>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    connect_time: Option<IgnoredAny>,
    disconnect_time: Option<IgnoredAny>,
}

fn is_online(insight: &Value) -> bool {
    lenient::read::<Insight>(insight)
        .subscriptions
        .iter()
        .any(|stream| stream.connect_time.is_some() && stream.disconnect_time.is_none())
}

/// `GET /_resources`, with only the fields that every version of Kuma sends.
#[derive(Default, Deserialize)]
struct Catalog {
    resources: Vec<KindInfo>,
}

#[derive(Deserialize)]
struct KindInfo {
    name: String,
    path: String,
    scope: String,
}

/// The state of a control plane.
#[derive(Default)]
pub struct Side {
    pub index: ServerInfo,
    /// `GET /config`.
    pub config: Value,
    /// Its resources in REST form, and the DataplaneInsights of a zone. Their trees would take ten
    /// times the memory, so nobody keeps one.
    pub documents: BTreeMap<Key, Json>,
    /// The kinds that it knows.
    pub kinds: BTreeSet<Kind>,
    /// The proxies, or on a global the zones, that are connected to it.
    pub connected: usize,
}

impl Side {
    /// Reads what identifies a control plane.
    pub async fn open(client: &Client) -> Result<Side> {
        let read = async |path: &str| client.get(path).await?.ok()?.json();
        let index = serde_json::from_value(read("/").await?)?;
        let config = read("/config")
            .await
            .context("cannot read its configuration")?;
        Ok(Side {
            index,
            config,
            ..Side::default()
        })
    }

    /// The value of a setting, by its key.
    pub fn setting(&self, key: &str) -> &Value {
        key.split('.')
            .fold(&self.config, |section, name| &section[name])
    }

    pub fn is_global(&self) -> bool {
        lenient::read::<ServerConfig>(&self.config).is_global()
    }

    pub fn is_kuma(&self) -> bool {
        lenient::read::<ServerConfig>(&self.config).raft.is_none()
    }

    /// Changes the document, and not the control plane.
    pub fn set_label(&mut self, key: &Key, name: &str, value: &str) {
        if let Some(document) = self.documents.get_mut(key) {
            let mut tree = document.parsed();
            tree["labels"][name] = value.into();
            *document = Json::from_value(&tree);
        }
    }

    /// Gives each Mesh the label of its mode, with the value that a store has. A zone's copy of a
    /// Mesh without it stays as the global sends it.
    pub fn name_mesh_modes(&mut self) {
        let is_global = self.is_global();
        let modes = Vec::from_iter(self.of_kind(Kind::Mesh).filter_map(|(key, document)| {
            let given = meta(&document).labels;
            let is_copy = !is_global && given.get(labels::ORIGIN).is_some_and(|it| it == "global");
            let mode = MeshMode::named_by(&given).or((!is_copy).then_some(MeshMode::Kuma))?;
            Some((key.clone(), mode))
        }));

        for (key, mode) in modes {
            self.set_label(&key, labels::DEFAULTS, mode.stored_value());
        }
    }

    fn meshes(&self) -> Vec<String> {
        self.of_kind(Kind::Mesh)
            .map(|(key, _)| key.name.to_string())
            .collect()
    }

    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&Key, Value)> {
        self.documents
            .iter()
            .filter(move |(key, _)| key.kind == kind)
            .map(|(key, document)| (key, document.parsed()))
    }

    pub fn document(&self, key: &Key) -> Option<Value> {
        self.documents.get(key).map(Json::parsed)
    }

    /// Reads all resources.
    pub async fn read(&mut self, client: &Client) -> Result<()> {
        let meshes = inventory::meshes(client).await?;
        let insights = if self.is_global() {
            Kind::ZoneInsight
        } else {
            Kind::DataplaneInsight
        };
        for kind in Kind::all().filter(|kind| is_copied(*kind) || *kind == insights) {
            let documents = inventory::of_kind(client, kind, &meshes).await?;
            ensure!(
                documents.is_some() || !matches!(kind, Kind::Secret | Kind::GlobalSecret),
                "{} does not list its secrets",
                client.address()
            );
            self.kinds.extend(documents.is_some().then_some(kind));
            for listed in documents.into_iter().flatten() {
                self.connected += usize::from(kind == insights && is_online(&listed.parse()?));
                let key = Key::new(kind, &listed.mesh, &listed.name);
                // A mesh that was created meanwhile would arrive without its CA.
                let is_whole = kind != Kind::Mesh || meshes.iter().any(|mesh| **mesh == *key.name);
                if is_whole && kind != Kind::ZoneInsight {
                    let document = Json::from_canonical(listed.text.get())?;
                    self.documents.insert(key, document);
                }
            }
        }
        Ok(())
    }

    /// The number of resources of each kind that this control plane has and Ikada lacks.
    pub async fn foreign_kinds(&self, client: &Client) -> Result<BTreeMap<String, u64>> {
        let catalog: Catalog = client
            .get("/_resources")
            .await?
            .decode()
            .unwrap_or_default();
        let mut found = BTreeMap::new();
        for kind in catalog.resources.into_iter().filter(|kind| {
            Kind::by_name(&kind.name).is_none()
                && !kind.name.ends_with("Insight")
                && !kind.name.ends_with("Overview")
        }) {
            let in_meshes = self
                .meshes()
                .into_iter()
                .map(|mesh| format!("/meshes/{}", encode(&mesh)))
                .collect();
            let prefixes: Vec<String> = if kind.scope == "Mesh" {
                in_meshes
            } else {
                vec![String::new()]
            };
            for prefix in prefixes {
                let count = inventory::count(client, &format!("{prefix}/{}", encode(&kind.path)))
                    .await?
                    .unwrap_or(0);
                if count > 0 {
                    *found.entry(kind.name.clone()).or_default() += count;
                }
            }
        }
        Ok(found)
    }
}
