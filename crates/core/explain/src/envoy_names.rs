//! Reads from a generated configuration which clusters, routes and statistics belong to a listener.

use crate::reader::{FilterConfig, HttpManager, ProxyConfig, action_of, targets_of};
use std::collections::BTreeSet;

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

    fn add_cluster(&mut self, config: &ProxyConfig, name: &str) {
        if name.is_empty() || !self.clusters.insert(name.to_owned()) {
            return;
        }

        let cluster = config.cluster(name).ok();
        let stat_name = cluster.and_then(|it| it.alt_stat_name.as_deref());
        self.add_prefix(&format!("cluster.{}.", stat_name.unwrap_or(name)));
        self.originates_tls |=
            cluster.is_some_and(|it| it.tls.is_some() || !it.tls_by_tags.is_empty());
    }

    fn add_manager(&mut self, config: &ProxyConfig, manager: &HttpManager) {
        self.add_prefix(&format!("http.{}.", manager.stat_prefix));
        self.route_configurations.extend(manager.rds_name.clone());

        let Ok(routes) = config.routes(manager) else {
            return;
        };
        for route in routes.virtual_hosts.iter().flat_map(|host| &host.routes) {
            for target in targets_of(route) {
                self.add_cluster(config, target.cluster);
            }
            for mirror in action_of(route)
                .iter()
                .flat_map(|it| &it.request_mirror_policies)
            {
                self.add_cluster(config, &mirror.cluster);
            }
        }
    }
}

impl ProxyConfig {
    pub(crate) fn names_of_cluster(&self, name: &str) -> EnvoyNames {
        let mut names = EnvoyNames::default();
        names.add_cluster(self, name);
        names
    }

    pub(crate) fn names_of_listener(&self, name: &str) -> EnvoyNames {
        let mut names = EnvoyNames::default();
        let Ok(listener) = self.listener(name) else {
            return names;
        };

        let scope = listener.stat_prefix.clone().unwrap_or(listener.address());
        names.add_prefix(&format!("listener.{scope}."));
        names.terminates_tls = listener.tls_chain().is_some();

        for filter in listener.chains.iter().flat_map(|chain| &chain.filters) {
            match &filter.config {
                FilterConfig::Http(manager) => names.add_manager(self, manager),
                FilterConfig::Tcp(proxy) => {
                    names.add_prefix(&format!("tcp.{}.", proxy.stat_prefix));
                    for (cluster, _) in &proxy.clusters {
                        names.add_cluster(self, cluster);
                    }
                }
                FilterConfig::Rbac(rbac) => names.add_prefix(&format!("{}rbac.", rbac.stat_prefix)),
                _ => {}
            }
        }
        names
    }
}
