//! Reads Envoy's configuration dump and Ikada's generated resources into one form.

use super::{
    canonical::{canonicalize, take, take_items, to_camel_case},
    identities::{HeldCertificates, PlannedCertificate},
};
use anyhow::{Result, ensure};
use ikada_model::JsonExt;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub type ByName = BTreeMap<String, Value>;

/// The starts of the names of listeners that carry no call of an application.
const INTERNAL_LISTENERS: [&str; 5] = [
    "kuma:envoy:admin",
    "kuma:metrics:",
    "_kuma:",
    "system_envoy_admin",
    "system_dynamicconfig",
];
/// The port of a Pod without a Service, on which nothing listens.
const PLACEHOLDER_PORT: u64 = 49151;
const DEFAULT_OVERPROVISIONING: u64 = 140;

/// The answer of `POST /_trial-config`, or of `_config`.
#[derive(Deserialize)]
pub struct GeneratedConfig {
    /// The resources by their type URL.
    pub xds: BTreeMap<String, ByName>,
    #[serde(default)]
    pub certificates: Vec<PlannedCertificate>,
}

#[derive(Default)]
pub struct EnvoyConfig {
    pub traffic: TrafficConfig,
    /// The trusted CAs, and the certificates of a gateway's listeners.
    pub secrets: ByName,
    pub certificates: HeldCertificates,
    /// The node metadata. Only a dump has it.
    pub metadata: Value,
}

#[derive(Default)]
pub struct TrafficConfig {
    /// By their address.
    pub listeners: ByName,
    pub route_tables: ByName,
    /// Each has its endpoints.
    pub clusters: ByName,
    /// The filters that are sent apart from their listener.
    pub filters: ByName,
    /// The addresses of each name that the sidecar resolves.
    pub host_names: ByName,
    /// The endpoints, until they have moved into their clusters.
    assignments: ByName,
}

fn address_text(address: &Value) -> String {
    let Some(socket) = address.get("socketAddress") else {
        return address.to_string();
    };
    let suffix = if socket["protocol"] == "UDP" {
        "/udp"
    } else {
        ""
    };
    let port = socket["portValue"].number();
    ikada_model::url::join_host_port(socket["address"].text(), port) + suffix
}

/// The endpoints by address, with only what the cluster reads. A dump fills in defaults, and has
/// the health that Envoy has observed.
fn endpoints(cluster: &Value, assignment: &Value) -> ByName {
    let mut all = ByName::new();
    for locality in assignment["endpoints"].items() {
        for endpoint in locality["lbEndpoints"].items() {
            if endpoint["endpoint"]["address"]["socketAddress"]["portValue"] == PLACEHOLDER_PORT {
                continue;
            }
            let tags = &endpoint["metadata"]["filterMetadata"];
            let mut read = json!({
                "priority": locality["priority"].number(),
                "weight": endpoint["loadBalancingWeight"].number().max(1),
            });
            if cluster.get("lbSubsetConfig").is_some() {
                read["tags"] = tags["envoy.lb"].clone();
            }
            if cluster.get("transportSocketMatches").is_some() {
                read["tlsTags"] = tags["envoy.transportSocketMatch"].clone();
            }
            if cluster["commonLbConfig"]
                .get("localityWeightedLbConfig")
                .is_some()
            {
                read["localityWeight"] = locality["loadBalancingWeight"].number().into();
            }
            all.entry(address_text(&endpoint["endpoint"]["address"]))
                .or_insert(read);
        }
    }
    all
}

impl TrafficConfig {
    /// The sidecar fetches its DNS records from a route of an internal listener.
    fn add_host_names(&mut self, listener: &Value) {
        let table = &listener["filterChains"][0]["filters"][0]["typedConfig"]["routeConfig"];
        let routes = table["virtualHosts"][0]["routes"].items().iter();
        for route in routes.filter(|route| route["match"]["path"] == "/dns") {
            let body = route["directResponse"]["body"]["inlineString"].text();
            let body: Value = serde_json::from_str(body).unwrap_or_default();
            for record in body["records"].items() {
                let mut ips: Vec<&str> = record["ips"].items().iter().map(|ip| ip.text()).collect();
                ips.sort_unstable();
                self.host_names
                    .insert(record["name"].text().to_owned(), ips.join(", ").into());
            }
        }
    }

    fn attach_endpoints(&mut self) {
        let assignments = std::mem::take(&mut self.assignments);
        for (name, cluster) in &mut self.clusters {
            let own = take(cluster, "loadAssignment");
            let discovery = take(cluster, "edsClusterConfig");
            let name = discovery["serviceName"].as_str().unwrap_or(name);
            let assignment = match assignments.get(name) {
                Some(discovered) if !discovery.is_null() => discovered,
                _ => &own,
            };

            let factor = assignment["policy"]["overprovisioningFactor"].as_u64();
            let endpoints = endpoints(cluster, assignment);
            if endpoints.values().any(|it| it["priority"] != 0) {
                cluster["overprovisioningFactor"] =
                    factor.unwrap_or(DEFAULT_OVERPROVISIONING).into();
            }
            cluster["endpoints"] = endpoints.into_iter().collect();
        }
    }
}

impl EnvoyConfig {
    /// Reads the active resources of `/config_dump?include_eds`.
    pub fn of_dump(mut dump: Value) -> Result<EnvoyConfig> {
        const LISTS: [(&str, &str); 8] = [
            ("dynamic_listeners", "/active_state/listener"),
            ("dynamic_route_configs", "/route_config"),
            ("dynamic_active_clusters", "/cluster"),
            ("dynamic_warming_clusters", "/cluster"),
            ("static_endpoint_configs", "/endpoint_config"),
            ("dynamic_endpoint_configs", "/endpoint_config"),
            ("dynamic_active_secrets", "/secret"),
            ("ecds_filters", "/ecds_filter"),
        ];
        let mut config = EnvoyConfig::default();
        for mut section in take_items(&mut dump, "configs") {
            if let Some(metadata) = section.pointer_mut("/bootstrap/node/metadata") {
                config.metadata = metadata.take();
            }
            let awaited = &section["dynamic_warming_secrets"][0]["name"];
            ensure!(
                awaited.is_null(),
                "its Envoy waits for the secret {awaited}"
            );

            for (list, pointer) in LISTS {
                for mut entry in take_items(&mut section, list) {
                    if let Some(resource) = entry.pointer_mut(pointer) {
                        let type_url = take(resource, "@type");
                        config.add(type_url.text(), resource.take());
                    }
                }
            }
        }
        ensure!(
            config.metadata.is_object(),
            "the answer is not a dump of Envoy"
        );
        Ok(config.finish())
    }

    pub fn of_view(xds: BTreeMap<String, ByName>) -> EnvoyConfig {
        let mut config = EnvoyConfig::default();
        for (type_url, resources) in xds {
            for resource in resources.into_values() {
                config.add(&type_url, resource);
            }
        }
        config.finish()
    }

    fn add(&mut self, type_url: &str, mut resource: Value) {
        if !resource.is_object() {
            return;
        }
        to_camel_case(&mut resource);
        let name = take(&mut resource, "name").text().to_owned();
        let traffic = &mut self.traffic;
        let (resources, key) = match type_url.rsplit('.').next().unwrap_or_default() {
            "Listener" if INTERNAL_LISTENERS.iter().any(|it| name.starts_with(it)) => {
                return traffic.add_host_names(&resource);
            }
            "Listener" => match resource.get("address") {
                Some(address) => (&mut traffic.listeners, address_text(address)),
                None => (&mut traffic.listeners, name),
            },
            "RouteConfiguration" => (&mut traffic.route_tables, name),
            "Cluster" => (&mut traffic.clusters, name),
            "ClusterLoadAssignment" => (
                &mut traffic.assignments,
                resource["clusterName"].text().to_owned(),
            ),
            "TypedExtensionConfig" => (&mut traffic.filters, name),
            "Secret" if HeldCertificates::is_identity(&name) => {
                return self.certificates.add_identity(name, &resource);
            }
            "Secret" => {
                self.certificates
                    .add_trusted(&resource["validationContext"]);
                (&mut self.secrets, name)
            }
            _ => return,
        };
        resources.insert(key, resource);
    }

    fn finish(mut self) -> EnvoyConfig {
        let traffic = &mut self.traffic;
        traffic.attach_endpoints();
        for resources in [
            &mut traffic.listeners,
            &mut traffic.route_tables,
            &mut traffic.clusters,
            &mut traffic.filters,
            &mut self.secrets,
        ] {
            resources.values_mut().for_each(canonicalize);
        }
        self
    }
}
