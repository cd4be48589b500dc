//! Chooses the calls that show what two versions of a listener do: one for each host, and for each
//! pair of routes that a request can take there.

use super::probes::{self, SENDER};
use crate::{
    Request,
    reader::{ListenerView, ReadError, is_copy_for_methods, match_of},
    why::outcome::ClientProxy,
};
use envoy_types::pb::envoy::config::route::v3::{RouteConfiguration, RouteMatch};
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
/// It is `None` if a route configuration is too large to read.
fn contents<'c>(
    client: &'c ClientProxy<'_>,
    listener: Option<&'c ListenerView>,
) -> Option<(Vec<&'c RouteConfiguration>, Vec<String>)> {
    let mut tables = Vec::new();
    let mut names = Vec::new();
    for chain in listener.into_iter().flat_map(|it| &it.chains) {
        match chain.manager().map(|it| client.config.routes(it)) {
            Some(Ok(table)) => tables.push(table),
            Some(Err(ReadError::TooLarge)) => return None,
            _ => names.push(chain.server_name().unwrap_or("*").to_owned()),
        }
    }
    Some((tables, names))
}

/// A request to a host that a domain matches.
fn to_domain(domain: &str, mut request: Request) -> Request {
    if domain != "*" {
        request.set("host", &domain.replace('*', "x"));
    }
    request
}

/// The `RouteMatch`es of the virtual host that gets a request. An exact domain comes first.
fn matches<'t>(tables: &[&'t RouteConfiguration], request: &Request) -> Vec<&'t RouteMatch> {
    let hosts = tables
        .iter()
        .filter_map(|table| crate::route::virtual_host(table, request));
    let host = hosts.min_by_key(|host| host.domains.first().is_some_and(|it| it.contains('*')));
    let routes = host.into_iter().flat_map(|host| &host.routes);
    let routes = routes.filter(|route| !is_copy_for_methods(route));
    routes.map(match_of).collect()
}

/// `sides` are the client and its listener before and after the change. A listener that is gone is
/// `None`. The result is `None` if there are too many routes to compare.
pub(super) fn samples(
    sides: [(&ClientProxy<'_>, Option<&ListenerView>); 2],
    deadline: Instant,
) -> Option<Vec<Sample>> {
    let [old, new] = sides.map(|(client, listener)| contents(client, listener));
    let (old, server_names) = old?;
    let (new, _) = new?;

    let of_connection = |name: &String| Sample {
        request: to_domain(name, Request::default()),
        description: (name != "*").then_some(format!("TLS for {name}")),
    };
    let mut all: Vec<Sample> = server_names.iter().map(of_connection).collect();
    let hosts = old
        .iter()
        .chain(&new)
        .flat_map(|table| &table.virtual_hosts);
    let domains: BTreeSet<&str> = hosts
        .filter_map(|host| host.domains.first().map(String::as_str))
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
