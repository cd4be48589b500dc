//! Confirms with Envoy that an address is the outbound listener of a service.

use super::page;
use anyhow::{Context, Result};
use ikada_dp_common::admin::AdminAddress;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::IgnoredAny};
use std::{collections::BTreeMap, net::SocketAddr};

const HTTP_FILTER: &str = "envoy.filters.network.http_connection_manager";
/// The metadata that names the service of a listener.
const TAGS: &str = "io.kuma.tags";

/// An active outbound listener of Envoy.
#[derive(Debug, PartialEq)]
pub(super) struct Outbound {
    /// It has a socket. Otherwise redirected connections are handed to it.
    pub(super) is_bound: bool,
    pub(super) is_http: bool,
}

#[derive(Deserialize)]
struct Dump {
    #[serde(default)]
    configs: Vec<DynamicListener>,
}

#[derive(Deserialize)]
struct DynamicListener {
    active_state: Option<State>,
}

#[derive(Deserialize)]
struct State {
    listener: Listener,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listener {
    traffic_direction: String,
    use_original_dst: bool,
    bind_to_port: Option<bool>,
    metadata: Metadata,
    filter_chains: Vec<Chain>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    filter_metadata: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Chain {
    filters: Vec<Filter>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Filter {
    name: String,
}

/// Finds a line such as `outbound:127.0.0.1:80::127.0.0.1:80` in the page `/listeners`.
fn name_at(listeners: &str, address: SocketAddr) -> Option<&str> {
    let end = format!("::{address}");
    listeners.lines().find_map(|line| line.strip_suffix(&end))
}

impl Outbound {
    pub(super) async fn find(admin: &AdminAddress, address: SocketAddr) -> Result<Outbound> {
        let absent = || {
            format!(
                "nothing was sent, because Envoy has no outbound listener at {address}: it may \
                 have rejected its configuration, or not have received it yet"
            )
        };
        let listeners = page(admin, "/listeners").await?;
        let listeners = String::from_utf8_lossy(&listeners);
        let name = name_at(&listeners, address).with_context(absent)?;
        let pattern = format!("^{}$", regex::escape(name));
        let pattern = utf8_percent_encode(&pattern, NON_ALPHANUMERIC);
        let path = format!("/config_dump?resource=dynamic_listeners&name_regex={pattern}");
        Outbound::of_dump(&page(admin, &path).await?).with_context(absent)
    }

    /// It is `None` for the admin listener, an inbound and a passthrough listener.
    fn of_dump(dump: &[u8]) -> Option<Outbound> {
        let dump: Dump = serde_json::from_slice(dump).ok()?;
        let listener = dump.configs.into_iter().next()?.active_state?.listener;
        let is_of_service = listener.traffic_direction == "OUTBOUND"
            && !listener.use_original_dst
            && listener.metadata.filter_metadata.contains_key(TAGS);
        let mut filters = listener
            .filter_chains
            .iter()
            .flat_map(|chain| &chain.filters);
        is_of_service.then(|| Outbound {
            is_bound: listener.bind_to_port.unwrap_or(true),
            is_http: filters.any(|filter| filter.name == HTTP_FILTER),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn a_listener_is_found_by_its_whole_address() {
        let page = "admin::10.0.0.1:9901\nweb::110.0.0.1:80\noutbound:[fd::1]:80::[fd::1]:80\n";
        let at = |address: &str| name_at(page, address.parse().unwrap());
        assert_eq!(at("[fd::1]:80"), Some("outbound:[fd::1]:80"));
        assert_eq!(at("10.0.0.1:80"), None);
        assert_eq!(at("10.0.0.1:990"), None);
    }

    #[test]
    fn only_the_active_outbound_of_a_service_takes_a_call() {
        let found = |state: &str, field: &str, value: Value| {
            let mut listener = json!({
                "traffic_direction": "OUTBOUND",
                "metadata": {"filter_metadata": {TAGS: {}}},
                "filter_chains": [{"filters": [{"name": HTTP_FILTER}]}],
            });
            listener[field] = value;
            let dump = json!({"configs": [{state: {"listener": listener}}]});
            Outbound::of_dump(dump.to_string().as_bytes())
        };
        let virtual_listener = Outbound {
            is_bound: false,
            is_http: true,
        };
        let active = "active_state";
        assert_eq!(
            found(active, "bind_to_port", json!(false)),
            Some(virtual_listener)
        );
        assert_eq!(found("warming_state", "bind_to_port", json!(false)), None);
        assert_eq!(found(active, "traffic_direction", json!("INBOUND")), None);
        assert_eq!(found(active, "use_original_dst", json!(true)), None);
        assert_eq!(found(active, "metadata", json!({})), None);
    }
}
