//! Everything that a migration reads from one control plane.

use crate::base::{
    client::{Client, encode, item},
    inventory,
};
use anyhow::{Context, Result, ensure};
use ikada_admission::import::is_copied;
use ikada_model::{Key, Kind, labels};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

/// The most proxies of one mesh whose configuration is read for virtual IPs.
const VIP_SOURCES: usize = 50;

/// `GET /`.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
pub struct Index {
    pub cluster_id: String,
    pub instance_id: String,
    pub version: String,
}

/// An item of `GET /_resources`.
#[derive(Deserialize)]
struct KindInfo {
    name: String,
    path: String,
    scope: String,
}

/// The virtual IPs that no resource holds, by mesh and name.
#[derive(Default)]
pub struct Vips {
    /// Those of services without a MeshService.
    pub services: BTreeMap<String, BTreeMap<String, String>>,
    /// Those of the host names of ExternalServices, VirtualOutbounds and cross-mesh gateways.
    pub hosts: BTreeMap<String, BTreeMap<String, String>>,
    /// The meshes of which some may be missing.
    pub incomplete: Vec<String>,
}

/// The state of a control plane.
#[derive(Default)]
pub struct Side {
    pub index: Index,
    /// `GET /config`.
    pub config: Value,
    /// Its resources in REST form, and the DataplaneInsights of a zone.
    pub documents: BTreeMap<Key, Value>,
    /// The kinds that it knows.
    pub kinds: BTreeSet<Kind>,
    /// The proxies, or on a global the zones, that are connected to it.
    pub connected: usize,
}

fn key_of(kind: Kind, document: &Value) -> Key {
    Key::new(
        kind,
        document["mesh"].as_str().unwrap_or(""),
        document["name"].as_str().unwrap_or(""),
    )
}

fn is_online(insight: &Value) -> bool {
    insight["subscriptions"].as_array().is_some_and(|all| {
        all.iter()
            .any(|s| !s["connectTime"].is_null() && s["disconnectTime"].is_null())
    })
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
        self.setting("mode") == "global"
    }

    fn meshes(&self) -> Vec<String> {
        self.of_kind(Kind::Mesh)
            .map(|(key, _)| key.name.to_string())
            .collect()
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&Key, &Value)> {
        self.documents
            .iter()
            .filter(move |(key, _)| key.kind == kind)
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
            for document in documents.into_iter().flatten() {
                self.connected += usize::from(kind == insights && is_online(&document));
                let key = key_of(kind, &document);
                // A mesh that was created meanwhile would arrive without its CA.
                let is_whole = kind != Kind::Mesh || meshes.iter().any(|mesh| **mesh == *key.name);
                if is_whole && kind != Kind::ZoneInsight {
                    self.documents.insert(key, document);
                }
            }
        }
        Ok(())
    }

    /// The number of resources of each kind that this control plane has and Ikada lacks.
    pub async fn foreign_kinds(&self, client: &Client) -> Result<BTreeMap<String, u64>> {
        let catalog = client.get("/_resources").await?.json().unwrap_or_default();
        let kinds: Vec<KindInfo> =
            serde_json::from_value(catalog["resources"].clone()).unwrap_or_default();
        let mut found = BTreeMap::new();
        for kind in kinds.into_iter().filter(|kind| {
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

    /// No endpoint lists these addresses, so they are taken from the listeners and the DNS records
    /// of transparent proxies.
    pub async fn vips(&self, client: &Client) -> Vips {
        let mut all = Vips::default();
        for (mesh, _) in self
            .of_kind(Kind::Mesh)
            .filter(|(_, mesh)| mesh["meshServices"]["mode"] != "Exclusive" && !self.is_global())
        {
            let mut proxies: Vec<(bool, &Key)> = Vec::new();
            for (key, dataplane) in self
                .of_kind(Kind::Dataplane)
                .filter(|(key, _)| key.mesh == mesh.name)
            {
                let insight =
                    self.documents
                        .get(&Key::new(Kind::DataplaneInsight, &key.mesh, &key.name));
                let transparent = &dataplane["networking"]["transparentProxying"];
                if transparent.is_object()
                    || insight
                        .is_some_and(|insight| insight["metadata"]["transparentProxy"].is_object())
                {
                    proxies.push((
                        !transparent["reachableServices"].is_null()
                            || !transparent["reachableBackends"].is_null(),
                        key,
                    ));
                }
            }
            // One proxy that reaches everything knows all addresses.
            proxies.sort();
            let mut unread = proxies.len();
            for (is_limited, key) in proxies.into_iter().take(VIP_SOURCES) {
                let answer = client
                    .get(&format!("{}/_config", item(key.kind, &key.mesh, &key.name)))
                    .await;
                let Ok(config) = answer.and_then(|answer| answer.ok()?.json()) else {
                    continue;
                };
                self.add_vips(&mut all, &mesh.name, &config);
                unread = if is_limited { unread - 1 } else { 0 };
                if unread == 0 {
                    break;
                }
            }
            all.incomplete
                .extend((unread > 0).then(|| mesh.name.to_string()));
        }
        all
    }

    /// Adds the addresses in one proxy's configuration. Several may lead to one service, and only
    /// the DNS records tell them apart.
    fn add_vips(&self, all: &mut Vips, mesh: &str, config: &Value) {
        let port = self
            .setting("dnsServer.serviceVipPort")
            .as_u64()
            .unwrap_or(80);
        let domain = self.setting("dnsServer.domain").as_str().unwrap_or("mesh");
        let has_service_vips = self
            .setting("dnsServer.serviceVipEnabled")
            .as_bool()
            .unwrap_or(true);
        let listeners: Vec<&Value> =
            config["xds"]["type.googleapis.com/envoy.config.listener.v3.Listener"]
                .as_object()
                .into_iter()
                .flat_map(|all| all.values())
                .collect();
        let records: BTreeMap<String, Ipv4Addr> = listeners
            .iter()
            .flat_map(|listener| dns_records(listener))
            .collect();
        let named: BTreeSet<Ipv4Addr> = records.values().copied().collect();
        let mut of_services = BTreeSet::new();
        let mut of_listeners = BTreeSet::new();
        // An outbound listener that does not bind is one on a virtual IP.
        for listener in listeners.into_iter().filter(|listener| {
            listener["trafficDirection"] == "OUTBOUND" && listener["bindToPort"] == false
        }) {
            let address = &listener["address"]["socketAddress"];
            let tags = &listener["metadata"]["filterMetadata"]["io.kuma.tags"];
            let Some((ip, service)) =
                ipv4(&address["address"]).zip(tags[labels::TAG_SERVICE].as_str())
            else {
                continue;
            };
            of_listeners.insert(ip);
            let is_whole = address["portValue"] == port
                && tags.as_object().is_some_and(|tags| tags.len() == 1);
            let is_own = records
                .get(&format!("{service}.{domain}"))
                .map_or(!named.contains(&ip), |own| *own == ip);
            if has_service_vips && is_whole && is_own {
                of_services.insert(ip);
                all.services
                    .entry(mesh.to_owned())
                    .or_default()
                    .insert(service.to_owned(), ip.to_string());
            }
        }
        for (host, ip) in records
            .into_iter()
            .filter(|(_, ip)| of_listeners.contains(ip) && !of_services.contains(ip))
        {
            all.hosts
                .entry(mesh.to_owned())
                .or_default()
                .insert(host, ip.to_string());
        }
    }
}

fn ipv4(value: &Value) -> Option<Ipv4Addr> {
    value.as_str()?.parse().ok()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The records that a listener holds, either for Envoy's DNS filter or for the sidecar's own DNS
/// server.
fn dns_records(listener: &Value) -> Vec<(String, Ipv4Addr)> {
    let record = |name: &Value, ips: &Value| {
        name.as_str()
            .map(str::to_owned)
            .zip(items(ips).find_map(ipv4))
    };
    let mut all = Vec::new();
    for domain in items(
        &listener["listenerFilters"][0]["typedConfig"]["serverConfig"]["inlineDnsTable"]["virtualDomains"],
    ) {
        all.extend(record(
            &domain["name"],
            &domain["endpoint"]["addressList"]["address"],
        ));
    }
    let routes = &listener["filterChains"][0]["filters"][0]["typedConfig"]["routeConfig"]["virtualHosts"]
        [0]["routes"];
    for route in items(routes).filter(|route| route["match"]["path"] == "/dns") {
        let text = route["directResponse"]["body"]["inlineString"]
            .as_str()
            .unwrap_or_default();
        let body: Value = serde_json::from_str(text).unwrap_or_default();
        all.extend(
            items(&body["records"]).filter_map(|known| record(&known["name"], &known["ips"])),
        );
    }
    all
}
