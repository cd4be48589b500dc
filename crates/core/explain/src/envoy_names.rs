//! Reads from a generated configuration which clusters, routes and statistics belong to a listener.

use crate::{route, zone::read};
use ikada_envoy::{Generated, type_urls};
use ikada_model::JsonExt;
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};

/// The resources of a proxy by type and name.
pub(crate) struct Configuration<'a>(HashMap<(&'a str, &'a str), &'a Generated>);

/// What belongs to a listener or a cluster.
#[derive(Default)]
pub(crate) struct EnvoyNames {
    pub(crate) clusters: BTreeSet<String>,
    pub(crate) route_configurations: BTreeSet<String>,
    pub(crate) stat_prefixes: BTreeSet<String>,
    pub(crate) terminates_tls: bool,
    pub(crate) originates_tls: bool,
}

impl EnvoyNames {
    /// Envoy replaces the colons in the name of a statistic.
    fn add_prefix(&mut self, prefix: &str) {
        self.stat_prefixes.insert(prefix.replace(':', "_"));
    }

    /// Adds the clusters of a route's action or of a TCP proxy.
    fn add_targets(&mut self, action: &Value) {
        let weighted = action["weightedClusters"]["clusters"]
            .items()
            .iter()
            .map(|cluster| &cluster["name"]);
        let mirrors = action["requestMirrorPolicies"]
            .items()
            .iter()
            .map(|mirror| &mirror["cluster"]);
        self.clusters.extend(
            weighted
                .chain(mirrors)
                .chain([&action["cluster"]])
                .filter_map(Value::as_str)
                .map(str::to_owned),
        );
    }

    fn add_routes(&mut self, configuration: &Value) {
        for route in configuration["virtualHosts"]
            .items()
            .iter()
            .flat_map(|host| host["routes"].items())
        {
            self.add_targets(&route["route"]);
        }
    }
}

impl<'a> Configuration<'a> {
    pub(crate) fn new(resources: &'a [Generated]) -> Self {
        Configuration(
            resources
                .iter()
                .map(|resource| ((resource.type_url, &*resource.name), resource))
                .collect(),
        )
    }

    /// The JSON form of a resource, which is null if the resource is missing or too large.
    fn read(&self, type_url: &str, name: &str) -> Value {
        let resources: &HashMap<(&str, &str), &Generated> = &self.0;
        resources
            .get(&(type_url, name))
            .and_then(|resource| read(resource))
            .unwrap_or_default()
    }

    pub(crate) fn of_cluster(&self, name: &str) -> EnvoyNames {
        self.with_clusters(EnvoyNames {
            clusters: [name.to_owned()].into(),
            ..EnvoyNames::default()
        })
    }

    pub(crate) fn of_listener(&self, name: &str) -> EnvoyNames {
        let listener = self.read(type_urls::LISTENER, name);
        let mut names = EnvoyNames::default();
        if listener.is_null() {
            return names;
        }
        let scope = listener["statPrefix"]
            .as_str()
            .map_or_else(|| route::address(&listener["address"]), str::to_owned);
        names.add_prefix(&format!("listener.{scope}."));
        for chain in listener["filterChains"].items() {
            names.terminates_tls |= !chain["transportSocket"].is_null();
            for filter in chain["filters"]
                .items()
                .iter()
                .map(|filter| &filter["typedConfig"])
            {
                let prefix = filter["statPrefix"].text();
                match filter["@type"]
                    .as_str()
                    .and_then(|url| url.rsplit('.').next())
                {
                    Some("HttpConnectionManager") => {
                        names.add_prefix(&format!("http.{prefix}."));
                        names.add_routes(&filter["routeConfig"]);
                        if let Some(routes) = filter["rds"]["routeConfigName"].as_str() {
                            names.add_routes(&self.read(type_urls::ROUTE, routes));
                            names.route_configurations.insert(routes.to_owned());
                        }
                    }
                    Some("TcpProxy") => {
                        names.add_prefix(&format!("tcp.{prefix}."));
                        names.add_targets(filter);
                    }
                    Some("RBAC") => names.add_prefix(&format!("{prefix}rbac.")),
                    _ => {}
                }
            }
        }
        self.with_clusters(names)
    }

    fn with_clusters(&self, mut names: EnvoyNames) -> EnvoyNames {
        for name in names.clusters.clone() {
            let cluster = self.read(type_urls::CLUSTER, &name);
            names.originates_tls |= !cluster["transportSocket"].is_null()
                || !cluster["transportSocketMatches"].items().is_empty();
            names.add_prefix(&format!(
                "cluster.{}.",
                cluster["altStatName"].as_str().unwrap_or(&name)
            ));
        }
        names
    }
}
