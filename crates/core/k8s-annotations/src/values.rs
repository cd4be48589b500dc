//! The structured values of annotations, and the syntax that they share with the injector's
//! settings.

use crate::ValueError;
use ikada_model::Labels;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The default IP family mode.
pub const DUAL_STACK: &str = "dualstack";
pub(crate) const IPV4: &str = "ipv4";

/// The `ipFamilyMode` of a Dataplane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum IpFamilyMode {
    DualStack,
    IPv4,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayKind<'a> {
    Builtin,
    Delegated,
    /// A delegated gateway that is named after its Deployment.
    Provided,
    Unknown(&'a str),
}

/// The `reachableBackends` of a Dataplane.
#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct ReachableBackends {
    refs: Option<Vec<BackendRef>>,
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct BackendRef {
    kind: Option<String>,
    name: Option<String>,
    namespace: Option<String>,
    port: Option<u32>,
    labels: Option<Labels>,
}

/// An application whose metrics the sidecar scrapes.
#[derive(Debug, Serialize)]
pub struct ApplicationMetrics<'a> {
    pub name: &'a str,
    pub enabled: bool,
    pub port: Option<u32>,
    pub path: &'a str,
    pub address: Option<&'a str>,
}

/// Returns a valid mode as it is written, in any case, or the default for an empty string.
pub fn ip_family_mode(mode: &str) -> Result<&str, ValueError> {
    match mode.to_ascii_lowercase().as_str() {
        "" => Ok(DUAL_STACK),
        DUAL_STACK | IPV4 => Ok(mode),
        _ => Err(ValueError::IpFamilyMode(mode.to_owned())),
    }
}

/// Splits a comma-separated list of ports or networks.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Validates a list of ports and port ranges, such as `22,8000-8080`.
pub fn check_ports(list: &str) -> Result<(), ValueError> {
    let is_port = |port: &str| port.trim().parse::<u16>().is_ok();
    match split_list(list).find(|item| !item.splitn(2, '-').all(is_port)) {
        Some(item) => Err(ValueError::Port(item.to_owned())),
        None => Ok(()),
    }
}

/// Validates a list of IP addresses and CIDR networks.
pub fn check_networks(list: &str) -> Result<(), ValueError> {
    match split_list(list).find(|item| !is_network(item)) {
        Some(item) => Err(ValueError::Network(item.to_owned())),
        None => Ok(()),
    }
}

fn is_network(item: &str) -> bool {
    let (address, bits) = item.split_once('/').unwrap_or((item, "0"));
    let max_bits = match address.parse() {
        Ok(IpAddr::V4(_)) => 32,
        Ok(IpAddr::V6(_)) => 128,
        Err(_) => return false,
    };
    bits.parse::<u8>().is_ok_and(|bits| bits <= max_bits)
}

/// Validates a Kubernetes quantity. An empty string sets none, and is valid.
pub fn check_quantity(quantity: &str) -> Result<(), ValueError> {
    if quantity.is_empty() || quantity_size(quantity).is_some() {
        Ok(())
    } else {
        Err(ValueError::Quantity(quantity.to_owned()))
    }
}

/// The size of a quantity such as `500m`, `1.5Gi` or `2e3`. It is exact enough to compare two.
pub fn quantity_size(quantity: &str) -> Option<f64> {
    let (digits, suffix) = quantity.split_at(
        quantity
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(quantity.len()),
    );
    let number: f64 = digits.parse().ok()?;
    let power = |of: [&str; 6]| {
        of.into_iter()
            .zip(1..)
            .find_map(|(name, power)| (name == suffix).then_some(power))
    };
    match (
        suffix,
        power(["k", "M", "G", "T", "P", "E"]),
        power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
    ) {
        ("", ..) => Some(number),
        ("m", ..) => Some(number / 1e3),
        ("u", ..) => Some(number / 1e6),
        ("n", ..) => Some(number / 1e9),
        (_, Some(power), _) => Some(number * 1000f64.powi(power)),
        (_, _, Some(power)) => Some(number * 1024f64.powi(power)),
        _ => suffix
            .starts_with(['e', 'E'])
            .then(|| quantity.parse().ok())?,
    }
    .filter(|size: &f64| size.is_finite())
}
