//! The spec of a Gateway's MeshGatewayInstance: that of its class, with the Gateway's labels,
//! annotations and fixed address.

use super::Gateway;
use crate::{
    Input, REPLACE_PROXIES,
    instances::{GATEWAY_NAME, LOAD_BALANCER},
    spec::gateway::{AddressType, GatewayConf},
    status::{Address, Problem},
    takeover::keeps_kumas_templates,
};
use serde_json::{Map, Value, json};
use std::net::IpAddr;

const CLASS_NAME: &str = "gateway.networking.k8s.io/gateway-class-name";
const MAX_LABEL_VALUE: usize = 63;
const TEMPLATES: [&str; 2] = ["podTemplate", "serviceTemplate"];

pub(super) struct Infrastructure {
    /// It stays JSON, because the class's unknown fields must survive.
    pub(super) spec: Value,
    pub(super) ignored: Vec<String>,
    fixed_address: Result<Option<IpAddr>, Problem>,
}

/// These keys select the Pods, or set a proxy's identity and its container. The author of a Gateway
/// need not have the right to create Pods.
fn is_reserved(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_within = |reserved: &&str| {
        let rest = domain.strip_suffix(reserved);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    key == "app"
        || ["kuma.io", "ikada.io", "security.beta.kubernetes.io"]
            .iter()
            .any(is_within)
}

/// Sets a field unless it is set already. Returns whether it has this value now.
fn set_default(spec: &mut Value, path: &[&str], value: &str) -> bool {
    let mut field = spec;
    for step in path {
        if !field.is_object() {
            *field = Map::new().into();
        }
        field = &mut field[step];
    }
    if field.is_null() {
        *field = value.into();
    }
    field.as_str() == Some(value)
}

/// Returns the addresses that a Gateway demands.
pub(super) fn fixed_addresses(conf: &GatewayConf) -> Result<Vec<IpAddr>, Problem> {
    let fixed = conf
        .addresses
        .iter()
        .filter(|address| !address.value.is_empty());
    fixed
        .map(|address| {
            let parsed = address.value.parse().ok();
            parsed
                .filter(|_| address.kind == AddressType::Ip)
                .ok_or_else(|| {
                    let message = format!("{:?} is not of the type IPAddress", address.value);
                    Problem::new("UnsupportedAddress", message)
                })
        })
        .collect()
}

fn not_usable(message: impl Into<String>) -> Problem {
    Problem::new("AddressNotUsable", message)
}

fn request_address(spec: &mut Value, conf: &GatewayConf) -> Result<Option<IpAddr>, Problem> {
    let all = fixed_addresses(conf)?;
    let Some(first) = all.first() else {
        return Ok(None);
    };
    if spec["serviceType"].as_str().unwrap_or(LOAD_BALANCER) != LOAD_BALANCER {
        return Err(not_usable(
            "a fixed address needs the serviceType LoadBalancer",
        ));
    }
    let path = ["serviceTemplate", "spec", "loadBalancerIP"];
    if !set_default(spec, &path, &first.to_string()) {
        return Err(not_usable(
            "the class's MeshGatewayConfig sets another address",
        ));
    }
    if all.len() > 1 {
        return Err(not_usable(format!(
            "a Service can request only one address, which is {first}"
        )));
    }
    Ok(Some(*first))
}

/// Adds the Gateway's labels and annotations to both templates. Returns what it has left out.
fn add_metadata(spec: &mut Value, gateway: &Gateway<'_>, conf: &GatewayConf) -> Vec<String> {
    let mut set = |map: &str, key: &str, value: &str| {
        let is_set = |template| set_default(spec, &[template, "metadata", map, key], value);
        !TEMPLATES.map(is_set).contains(&false)
    };
    set("labels", GATEWAY_NAME, &gateway.id.name);
    if gateway.class_name.len() <= MAX_LABEL_VALUE {
        set("labels", CLASS_NAME, gateway.class_name);
    }
    let mut ignored = Vec::new();
    let given = &conf.infrastructure;
    for (map, entries) in [
        ("labels", &given.labels),
        ("annotations", &given.annotations),
    ] {
        for (key, value) in entries {
            if is_reserved(key) || !set(map, key, value) {
                ignored.push(format!(
                    "{key} in spec.infrastructure.{map} is reserved, or set by the class"
                ));
            }
        }
    }
    ignored
}

impl Infrastructure {
    pub(super) fn of(input: Input<'_>, gateway: &Gateway<'_>, conf: &GatewayConf) -> Self {
        let mut spec = gateway
            .config
            .map_or_else(|| json!({}), |config| json!(config.instance));
        if gateway.is_cross_mesh() {
            spec["serviceType"] = "ClusterIP".into();
        }

        let given = &conf.infrastructure;
        let mut ignored = Vec::new();
        if !keeps_kumas_templates(input, gateway.id) {
            ignored = add_metadata(&mut spec, gateway, conf);
        } else if !given.labels.is_empty() || !given.annotations.is_empty() {
            ignored.push(format!(
                "spec.infrastructure applies when the takeover ends, or when the Deployment has \
                 the annotation {REPLACE_PROXIES}=true"
            ));
        }
        if conf
            .addresses
            .iter()
            .any(|address| address.kind != AddressType::Ip)
        {
            ignored.push("the load balancer chooses the type of spec.addresses".to_owned());
        }
        Infrastructure {
            fixed_address: request_address(&mut spec, conf),
            spec,
            ignored,
        }
    }

    /// Returns why the gateway lacks its fixed address, unless it still waits for any address.
    pub(super) fn address_problem(&self, assigned: &[Address]) -> Option<Problem> {
        let wanted = match &self.fixed_address {
            Ok(address) => (*address)?,
            Err(problem) => return Some(problem.clone()),
        };
        let is_wanted = |address: &Address| match address {
            Address::Ip(address) => address.parse() == Ok(wanted),
            Address::Hostname(_) => false,
        };
        let has_another = !assigned.is_empty() && !assigned.iter().any(is_wanted);
        has_another.then(|| not_usable(format!("the load balancer has not assigned {wanted}")))
    }
}
