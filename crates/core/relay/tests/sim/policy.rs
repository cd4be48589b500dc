//! What policies say about an inbound, and the listener that a node makes of it.

use bytes::Bytes;
use ikada_relay::wire::{Any, LISTENER, Resource};
use serde_json::{Value, json};
use std::{cell::RefCell, collections::BTreeMap};

/// Each bit is the client of that number.
pub type ClientSet = u32;

pub const CLIENT_PREFIX: &str = "spiffe://mesh/client-";
/// Envoy rejects routes with a virtual host of this name.
pub const INVALID_HOST: &str = "invalid";
pub const HTTP_INBOUND: &str = "web";
pub const TCP_INBOUND: &str = "db";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyFlaw {
    #[default]
    None,
    InvalidListener,
    InvalidRoutes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InboundPolicy {
    pub name: &'static str,
    /// The clients below this number are denied for good, and the next two are allowed.
    pub denials: u32,
    /// A change of this retires the filter chain.
    pub has_long_timeout: bool,
    /// A change of this drains it.
    pub has_other_filter: bool,
    pub flaw: PolicyFlaw,
}

fn filter(kind: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.filters.{kind}").into();
    json!({"name": kind, "typedConfig": config})
}

/// The clients that the listener of this version denies for good.
pub fn denied_by_version(version: &str) -> Option<ClientSet> {
    let denials: u32 = version.split_once('-')?.0.parse().ok()?;
    Some((1 << denials) - 1)
}

impl InboundPolicy {
    pub fn denied(self) -> ClientSet {
        (1 << self.denials) - 1
    }

    pub fn allowed(self) -> ClientSet {
        0b11 << self.denials
    }

    /// Like a node's hash, it depends only on the content.
    pub fn version(self) -> String {
        let settings = u8::from(self.has_long_timeout) + 2 * u8::from(self.has_other_filter);
        format!("{}-{settings}-{:?}", self.denials, self.flaw)
    }

    pub fn resource(self) -> Resource {
        thread_local! {
            static ENCODED: RefCell<BTreeMap<InboundPolicy, Bytes>> = RefCell::default();
        }
        let value = ENCODED
            .with_borrow_mut(|all| all.entry(self).or_insert_with(|| self.listener()).clone());
        Resource {
            name: self.name.to_owned(),
            version: self.version(),
            resource: Some(Any {
                type_url: LISTENER.to_owned(),
                value,
            }),
        }
    }

    fn rbac(self, layer: &str) -> Value {
        let principals = [self.denials, self.denials + 1].map(|number| {
            let name = format!("{CLIENT_PREFIX}{number}");
            json!({"authenticated": {"principalName": {"exact": name}}})
        });
        let policy = json!({"permissions": [{"any": true}], "principals": principals});
        let rules = json!({"rules": {"policies": {"p": policy}}});
        filter(&format!("{layer}.rbac.v3.RBAC"), rules)
    }

    fn filters(self) -> Vec<Value> {
        let timeout = if self.has_long_timeout { "9s" } else { "1s" };
        if self.name == TCP_INBOUND {
            let mut proxy = json!({"cluster": "app", "idleTimeout": timeout});
            if self.has_other_filter {
                proxy["maxDownstreamConnectionDuration"] = "9s".into();
            }
            let proxy = filter("network.tcp_proxy.v3.TcpProxy", proxy);
            return vec![self.rbac("network"), proxy];
        }

        let is_invalid = self.flaw == PolicyFlaw::InvalidRoutes;
        let host = json!({
            "name": if is_invalid { INVALID_HOST } else { "app" },
            "domains": ["*"],
            "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "app"}}],
        });
        let manager = json!({
            "requestTimeout": timeout,
            "serverName": if self.has_other_filter { "a" } else { "b" },
            "routeConfig": {"validateClusters": false, "virtualHosts": [host]},
            "httpFilters": [self.rbac("http"), filter("http.router.v3.Router", json!({}))],
        });
        let kind = "network.http_connection_manager.v3.HttpConnectionManager";
        vec![filter(kind, manager)]
    }

    fn listener(self) -> Bytes {
        let chain = json!({"filters": self.filters(), "transportSocket": {"name": "tls"}});
        let mut listener =
            json!({"name": self.name, "trafficDirection": "INBOUND", "filterChains": [chain]});
        if self.flaw == PolicyFlaw::InvalidListener {
            listener["listenerFilters"] = json!([{"name": "unknown"}]);
        }
        let encoded = ikada_envoy::json::from_value(LISTENER, &listener);
        encoded.unwrap().into()
    }
}
