//! Chooses the calls that show what two versions of a listener do: one for each host, and for each
//! pair of routes that a request can take there.

use super::probes::{self, SENDER};
use crate::{Request, why::outcome::Client};
use ikada_envoy::type_urls;
use ikada_model::JsonExt;
use serde_json::Value;
use std::{
    collections::{BTreeSet, HashSet},
    time::Instant,
};

/// A call to follow.
pub(super) struct Sample {
    pub(super) request: Request,
    /// It is `None` if the listener treats all calls alike.
    pub(super) description: Option<String>,
}

/// The route configurations of a listener, and the server names of its chains that have none.
fn contents(client: &Client<'_>, listener: &Value) -> (Vec<Value>, Vec<String>) {
    let mut tables = Vec::new();
    let mut names = Vec::new();
    for chain in listener["filterChains"].items() {
        let last = chain["filters"].items().last();
        let config = last.map_or(&Value::Null, |filter| &filter["typedConfig"]);
        let separate = config["rds"]["routeConfigName"]
            .as_str()
            .and_then(|name| client.read(type_urls::ROUTE, name));
        match separate.as_deref().or(config.get("routeConfig")) {
            Some(table) => tables.push(table.clone()),
            None => {
                let name = chain["filterChainMatch"]["serverNames"][0].as_str();
                names.push(name.unwrap_or("*").to_owned());
            }
        }
    }
    (tables, names)
}

/// A request to a host that a domain matches.
fn to_domain(domain: &str, mut request: Request) -> Request {
    if domain != "*" {
        request.set("host", &domain.replace('*', "x"));
    }
    request
}

/// The `RouteMatch`es of the virtual host that gets a request. An exact domain comes first.
fn matches<'t>(tables: &'t [Value], request: &Request) -> Vec<&'t Value> {
    let hosts = tables
        .iter()
        .filter_map(|table| crate::route::virtual_host(table, request));
    let host = hosts.min_by_key(|host| host["domains"][0].text().contains('*'));
    let routes = host.into_iter().flat_map(|host| host["routes"].items());
    let routes = routes.filter(|route| !ikada_envoy::is_copy_for_methods(route));
    routes.map(|route| &route["match"]).collect()
}

/// `sides` are the client and its listener before and after the change. A listener that is gone is
/// null. The result is `None` if there are too many routes to compare.
pub(super) fn samples(sides: [(&Client<'_>, &Value); 2], deadline: Instant) -> Option<Vec<Sample>> {
    let [(old, server_names), (new, _)] =
        sides.map(|(client, listener)| contents(client, listener));
    let of_connection = |name: &String| Sample {
        request: to_domain(name, Request::default()),
        description: Some(format!("TLS for {name}")).filter(|_| name != "*"),
    };
    let mut all: Vec<Sample> = server_names.iter().map(of_connection).collect();
    let hosts = old
        .iter()
        .chain(&new)
        .flat_map(|table| table["virtualHosts"].items());
    let domains: BTreeSet<&str> = hosts
        .filter_map(|host| host["domains"][0].as_str())
        .collect();
    for domain in domains.into_iter().filter(|_| !old.is_empty()) {
        let base = to_domain(domain, Request::default());
        let [before, after] = [&old, &new].map(|tables| matches(tables, &base));
        // Without routes to compare with, each old route is tried once.
        let after = if after.is_empty() { &before } else { &after };
        let mut probes = probes::probes([&before, after], deadline)?;
        let mut seen = HashSet::new();
        probes.retain(|probe| probe.routes[0].is_some() && seen.insert(probe.routes));
        let host = if domain == "*" {
            String::new()
        } else {
            format!(" for {domain}")
        };
        let is_only = probes.len() == 1 && host.is_empty();
        for mut probe in probes {
            // The client's proxy adds this header itself.
            probe.request.remove(SENDER);
            all.push(Sample {
                request: to_domain(domain, probe.request),
                description: (!is_only).then(|| format!("{}{host}", probe.description)),
            });
        }
    }
    Some(all)
}
