//! Finds the places in a proxy's configuration that decide who may call what.

use super::formula::{Formula, Input};
use crate::{
    path::{Normalized, normalized},
    zone::{listeners, read},
};
use ikada_envoy::{Generated, type_urls};
use ikada_model::JsonExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The filters that Ikada generates, by the last part of their names. None of them but `rbac`
/// decides about permissions.
const OWN_FILTERS: [&str; 14] = [
    "http_connection_manager",
    "tcp_proxy",
    "router",
    "fault",
    "local_ratelimit",
    "LocalRateLimit",
    "grpc_stats",
    "kafka_broker",
    "set_filter_state",
    "dynamic_forward_proxy",
    "sni_dynamic_forward_proxy",
    "direct_response",
    "gzip-compress",
    "rbac",
];

/// One path for each way in which normalization stops a request, whoever sends it.
pub(super) const ODD_PATHS: [&str; 2] = ["/a%2Fb", "/a%00"];

/// The requests that a filter chain allows.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Access {
    pub(super) allows: Formula,
    /// The settings that change a path before the formula sees it.
    normalization: String,
}

impl Access {
    pub(super) fn of(chain: &Value) -> Access {
        let configs = || filters(chain).map(|filter| &filter["typedConfig"]);
        let settings = configs().flat_map(|config| {
            [
                "normalizePath",
                "mergeSlashes",
                "pathWithEscapedSlashesAction",
            ]
            .map(|field| config.get(field))
        });
        Access {
            allows: Formula::of(configs().filter(|config| is_rbac(config))),
            normalization: settings.flatten().map(Value::to_string).collect(),
        }
    }

    fn of_client(&self, names: &[String], server_name: Option<&str>) -> Access {
        let joined = names.join(",");
        let allows = self.allows.given(&|test| match test.input {
            Input::Name => crate::matchers::any(names.iter().map(|name| test.holds_for(name))),
            Input::Names => test.holds_for(&joined),
            Input::ServerName => test.holds_for(server_name?),
            Input::Header(_) | Input::Other => None,
        });
        let mut reads_paths = false;
        allows.visit(&mut |tests| {
            reads_paths |= tests
                .iter()
                .any(|test| matches!(&test.input, Input::Header(name) if name == ":path"))
        });
        Access {
            allows,
            normalization: if reads_paths {
                self.normalization.clone()
            } else {
                String::new()
            },
        }
    }
}

/// What an inbound, or an egress for one external service, does with clients.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Guard {
    pub(super) with_certificate: Option<Access>,
    pub(super) without: Option<Access>,
    server_name: Option<String>,
    /// Whether each of [`ODD_PATHS`] gets as far as the permissions.
    pub(super) passes: [bool; 2],
}

fn passes(chain: &Value) -> [bool; 2] {
    ODD_PATHS.map(|path| {
        chain["filters"].items().iter().all(|filter| {
            matches!(
                normalized(&filter["typedConfig"], path),
                Normalized::Path(_)
            )
        })
    })
}

impl Guard {
    pub(super) fn of_inbound(listener: &Value) -> Guard {
        let [tls, plain] = [true, false].map(|has_tls| {
            listener["filterChains"]
                .items()
                .iter()
                .find(|it| it.get("transportSocket").is_some() == has_tls)
        });
        let passes = passes(tls.or(plain).unwrap_or(&Value::Null));
        Guard {
            with_certificate: tls.map(Access::of),
            without: plain.map(Access::of),
            server_name: None,
            passes,
        }
    }

    /// The guards of the external services that a listener serves, by TLS server name, each with
    /// the name of its service.
    pub(super) fn of_egress(listener: &Value) -> BTreeMap<&str, (&str, Guard)> {
        let chains = listener["filterChains"]
            .items()
            .iter()
            .filter(|chain| chain.get("transportSocket").is_some());
        let guards = chains.filter_map(|chain| {
            let name = chain["filterChainMatch"]["serverNames"][0].as_str()?;
            let service = chain["filters"]
                .items()
                .last()
                .and_then(|filter| filter["typedConfig"]["statPrefix"].as_str())
                .unwrap_or(name);
            Some((
                name,
                (
                    service,
                    Guard {
                        with_certificate: Some(Access::of(chain)),
                        without: None,
                        server_name: Some(name.to_owned()),
                        passes: passes(chain),
                    },
                ),
            ))
        });
        guards.collect()
    }

    /// The requests that a client with these names in its certificate may send.
    pub(super) fn access(&self, names: &[String]) -> Access {
        match self
            .with_certificate
            .as_ref()
            .filter(|_| !names.is_empty())
            .or(self.without.as_ref())
        {
            Some(access) => access.of_client(names, self.server_name.as_deref()),
            None => Access {
                allows: Formula::Known(false),
                normalization: String::new(),
            },
        }
    }
}

pub(super) fn is_rbac(config: &Value) -> bool {
    config["@type"]
        .as_str()
        .is_some_and(|url| url.ends_with(".rbac.v3.RBAC"))
}

/// The network and HTTP filters of a filter chain.
fn filters(chain: &Value) -> impl Iterator<Item = &Value> {
    chain["filters"].items().iter().flat_map(|filter| {
        std::iter::once(filter).chain(filter["typedConfig"]["httpFilters"].items())
    })
}

/// The filters of a listener that only a patch adds, such as Lua. Any of them may allow or deny a
/// call.
pub(super) fn foreign_filters(listener: &Value) -> Vec<&Value> {
    let is_own = |filter: &&Value| {
        let name = filter["typedConfig"]["extensionConfig"]["name"]
            .as_str()
            .or(filter["name"].as_str())
            .unwrap_or_default();
        let script = filter["typedConfig"]["defaultSourceCode"]["inlineString"].as_str();
        let is_opa = crate::why::opa::is_filter(&filter["typedConfig"]);
        // A global rate limit that denies requests while its service fails is foreign too.
        let config = &filter["typedConfig"];
        let cluster = config["rateLimitService"]["grpcService"]["envoyGrpc"]["clusterName"].text();
        let is_limit = cluster.starts_with(ikada_model::kinds::mesh_global_rate_limit::CLUSTER)
            && config["failureModeDeny"] != true
            || config["metadata"][0]["metadataNamespace"] == "ikada.global_rate_limit";
        is_opa
            || is_limit
            || name
                .rsplit('.')
                .next()
                .is_some_and(|name| OWN_FILTERS.contains(&name))
            || script == Some(ikada_envoy::ROUTE_LOG_SCRIPT)
    };
    listener["filterChains"]
        .items()
        .iter()
        .flat_map(filters)
        .filter(|filter| !is_own(filter))
        .collect()
}

/// Whether a client has endpoints for an ExternalService. It has none if it calls the service
/// itself and no TrafficPermission allows that. The result is `None` if the client does not call
/// the service.
pub(super) fn reaches(resources: &[Generated], service: &str) -> Option<bool> {
    let clusters = resources.iter().filter(|resource| {
        resource.type_url == type_urls::CLUSTER && service_of(&resource.name) == service
    });
    let has_endpoints = |cluster: &Generated| {
        let discovered = resources.iter().find(|resource| {
            resource.type_url == type_urls::ENDPOINT && resource.name == cluster.name
        });
        let assignment = read(cluster)?
            .get("loadAssignment")
            .cloned()
            .or_else(|| discovered.and_then(read));
        Some(
            assignment.unwrap_or_default()["endpoints"]
                .items()
                .iter()
                .any(|locality| locality.get("lbEndpoints").is_some()),
        )
    };
    clusters.filter_map(has_endpoints).max()
}

/// The name of a cluster without the hash of its subset.
pub(super) fn service_of(cluster: &str) -> &str {
    cluster
        .rsplit_once('-')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
        .map_or(cluster, |(name, _)| name)
}

pub(crate) fn is_passthrough(name: &str) -> bool {
    name.starts_with("outbound:passthrough") || name.contains("passthrough_outbound")
}

/// The addresses, ports and domains outside of the mesh that a transparent proxy passes calls to.
pub(super) fn passed_through(resources: &[Generated]) -> BTreeSet<String> {
    let has_cluster = |name: &Value| {
        resources
            .iter()
            .any(|resource| resource.type_url == type_urls::CLUSTER && *name == *resource.name)
    };
    let mut open = BTreeSet::new();
    for listener in listeners(resources)
        .filter(|listener| is_passthrough(&listener.name))
        .filter_map(read)
    {
        for chain in listener["filterChains"]
            .items()
            .iter()
            .chain(listener.get("defaultFilterChain"))
        {
            let configs = || {
                chain["filters"]
                    .items()
                    .iter()
                    .map(|filter| &filter["typedConfig"])
            };
            let hosts = configs().flat_map(|config| config["routeConfig"]["virtualHosts"].items());
            let domains = hosts
                .filter(|host| {
                    host["routes"]
                        .items()
                        .iter()
                        .any(|route| route.get("route").is_some())
                })
                .map(|host| &host["domains"]);
            let any_domain = configs()
                .filter(|config| has_cluster(&config["cluster"]))
                .map(|_| &Value::Null);
            open.extend(
                domains
                    .chain(any_domain)
                    .map(|domains| format!("{} {domains}", chain["filterChainMatch"])),
            );
        }
    }
    open
}
