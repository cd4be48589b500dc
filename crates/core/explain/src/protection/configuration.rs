//! Reads certificates and filters from a generated configuration.

use super::flaw::Obstacle;
use crate::{
    permission::{inbound_listeners, port_of},
    rbac::{self, Caller},
    zone::{listeners, read},
};
use ikada_api_types::explain::Verdict;
use ikada_envoy::{Generated, ProxyMetadata, type_urls};
use ikada_model::JsonExt;
use ikada_policy::InboundKey;
use serde_json::Value;
use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

/// Why there is no configuration to read.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    NotGenerated,
    Unknown(Obstacle),
}

pub(super) struct Configuration {
    pub(super) resources: Vec<Generated>,
    /// What the proxy has said about itself, if it has ever connected.
    pub(super) reported: Option<ProxyMetadata>,
    by_port: BTreeMap<u64, Vec<Value>>,
    route_tables: OnceCell<Option<HashMap<Arc<str>, Value>>>,
}

impl Configuration {
    /// With `has_other_names`, a listener for incoming calls need not be named like an inbound.
    pub(super) fn read(
        resources: Vec<Generated>,
        reported: Option<ProxyMetadata>,
        has_other_names: bool,
    ) -> Result<Configuration, Failure> {
        let incoming: Vec<&Generated> = if has_other_names {
            listeners(&resources)
                .filter(|it| !it.name.starts_with("outbound:"))
                .collect()
        } else {
            inbound_listeners(&resources).collect()
        };
        let mut by_port: BTreeMap<u64, Vec<Value>> = BTreeMap::new();
        for listener in incoming {
            let listener = read(listener).ok_or(Failure::Unknown(Obstacle::TooLarge))?;
            if listener["trafficDirection"] != "OUTBOUND" {
                by_port
                    .entry(port_of(&listener))
                    .or_default()
                    .push(listener);
            }
        }
        Ok(Configuration {
            resources,
            reported,
            by_port,
            route_tables: OnceCell::new(),
        })
    }

    pub(super) fn has_feature(&self, feature: &str) -> bool {
        self.reported
            .as_ref()
            .is_some_and(|it| it.has_feature(feature))
    }

    /// The filter chains that take calls at an address. There are none if nothing listens there.
    pub(super) fn chains(&self, key: &InboundKey) -> Vec<Chain<'_>> {
        let on_port = || self.by_port.get(&u64::from(key.port)).into_iter().flatten();
        let exact = on_port().find(|it| it["address"]["socketAddress"]["address"] == *key.address);
        let Some(listener) = exact.or_else(|| on_port().next()) else {
            return Vec::new();
        };
        let chains = listener["filterChains"].items().iter();
        chains
            .chain(listener.get("defaultFilterChain"))
            .map(Chain)
            .collect()
    }

    /// The virtual hosts of a filter chain.
    pub(super) fn hosts<'c>(&'c self, chain: Chain<'c>) -> Result<&'c [Value], Obstacle> {
        let Some(manager) = chain.manager() else {
            return Ok(&[]);
        };
        let Some(name) = manager["rds"]["routeConfigName"].as_str() else {
            return Ok(manager["routeConfig"]["virtualHosts"].items());
        };
        let tables = self.route_tables.get_or_init(|| {
            let all = self
                .resources
                .iter()
                .filter(|it| it.type_url == type_urls::ROUTE);
            all.map(|table| Some((table.name.clone(), read(table)?)))
                .collect()
        });
        let table = tables.as_ref().ok_or(Obstacle::TooLarge)?.get(name);
        Ok(table
            .map(|table| table["virtualHosts"].items())
            .unwrap_or_default())
    }
}

/// A filter chain in its JSON form.
#[derive(Clone, Copy)]
pub(super) struct Chain<'c>(pub(super) &'c Value);

impl<'c> Chain<'c> {
    pub(super) fn has_mtls(self) -> bool {
        self.0["transportSocket"]["typedConfig"]["requireClientCertificate"].is_true()
    }

    /// The configurations of the network and HTTP filters that are switched on.
    pub(super) fn filters(self) -> impl Iterator<Item = &'c Value> {
        let all = self.0["filters"].items().iter().flat_map(|filter| {
            std::iter::once(filter).chain(filter["typedConfig"]["httpFilters"].items())
        });
        all.filter(|filter| !filter["disabled"].is_true())
            .map(|filter| &filter["typedConfig"])
    }

    /// The first filter whose type ends with this text.
    pub(super) fn filter(self, suffix: &str) -> Option<&'c Value> {
        self.filters()
            .find(|config| config["@type"].text().ends_with(suffix))
    }

    pub(super) fn manager(self) -> Option<&'c Value> {
        self.filter(".HttpConnectionManager")
    }

    /// What the permissions decide about all calls of a client with these names.
    pub(super) fn verdict(self, names: &[String]) -> Verdict {
        rbac::decide(self.0, caller(names)).verdict
    }
}

pub(super) fn caller(names: &[String]) -> Caller<'_> {
    Caller {
        identities: names,
        server_name: None,
        request: None,
    }
}
