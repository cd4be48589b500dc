//! The functions `net.cidr_*`. As in Go, an IPv4-mapped address is its IPv4 address.

use super::args::{Args, Defined, Outcome, Stop, array, limit_items, require, set, text};
use crate::evaluator::value::Value;
use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv4Net, Ipv6AddrRange};
use std::net::{IpAddr, Ipv4Addr};

/// The length of the prefix of IPv4-mapped addresses.
const MAPPED_PREFIX: u8 = 96;

fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok().map(|it: IpAddr| it.to_canonical())
}

pub(super) fn network(cidr: &str) -> Outcome<IpNet> {
    let (address, length) = cidr.split_once('/').defined()?;
    require(!length.starts_with('+'))?;
    let network = IpNet::new(address.parse().defined()?, length.parse().defined()?);
    let network = network.defined()?.trunc();
    match network.addr().to_canonical() {
        mapped if mapped != network.addr() => {
            IpNet::new(mapped, network.prefix_len() - MAPPED_PREFIX).defined()
        }
        _ => Ok(network),
    }
}

fn holds(cidr: &str, inner: &str) -> Outcome<bool> {
    let outer = network(cidr)?;
    Ok(match address(inner) {
        Some(address) => outer.contains(&address),
        None => outer.contains(&network(inner)?),
    })
}

pub(super) fn contains(args: Args<'_>) -> Outcome {
    Ok(holds(args.text(0)?, args.text(1)?)?.into())
}

pub(super) fn intersects(args: Args<'_>) -> Outcome {
    let left = network(args.text(0)?)?;
    let right = network(args.text(1)?)?;
    Ok((left.contains(&right) || right.contains(&left)).into())
}

/// Returns the keys and the items of an argument of `net.cidr_contains_matches`.
fn entries(given: &Value) -> Vec<(Value, &Value)> {
    match given {
        Value::String(_) => vec![(given.clone(), given)],
        Value::Array(items) => (0_usize..).map(Value::from).zip(items.iter()).collect(),
        Value::Set(items) => items.iter().map(|item| (item.clone(), item)).collect(),
        Value::Object(fields) => fields.iter().map(|(key, it)| (key.clone(), it)).collect(),
        _ => Vec::new(),
    }
}

/// An item is a string, or an array that starts with one.
fn head(item: &Value) -> Outcome<&Value> {
    match item {
        Value::String(_) => Ok(item),
        Value::Array(items) => items.first().defined(),
        _ => Err(Stop::Undefined),
    }
}

pub(super) fn contains_matches(args: Args<'_>) -> Outcome {
    let inner = entries(args.value(1)?);
    let mut matches = Vec::new();
    for (outer_key, outer) in entries(args.value(0)?) {
        let outer = head(outer)?;
        for (inner_key, inner) in &inner {
            if holds(text(outer)?, text(head(inner)?)?)? {
                matches.push(array([outer_key.clone(), inner_key.clone()]));
            }
        }
    }
    Ok(set(matches))
}

pub(super) fn expandable(args: Args<'_>) -> Outcome<IpNet> {
    let network = network(args.text(0)?)?;
    let host_bits = network.max_prefix_len() - network.prefix_len();
    limit_items(2_u128.saturating_pow(host_bits.into()))?;
    Ok(network)
}

pub(super) fn expand(args: Args<'_>) -> Outcome {
    let all: IpAddrRange = match expandable(args)? {
        IpNet::V4(it) => Ipv4AddrRange::new(it.network(), it.broadcast()).into(),
        IpNet::V6(it) => Ipv6AddrRange::new(it.network(), it.broadcast()).into(),
    };
    Ok(set(all.map(|address| address.to_string())))
}

/// An IPv4 address without a length stands for the network of its class.
fn classful(address: Ipv4Addr) -> Outcome<IpNet> {
    let length = match address.octets()[0] {
        ..128 => 8,
        128..192 => 16,
        _ => 24,
    };
    Ipv4Net::new(address, length).map(IpNet::V4).defined()
}

/// Whether two IPv4 networks overlap, or one follows the other.
fn touches(left: &IpNet, right: &IpNet) -> bool {
    let (IpNet::V4(left), IpNet::V4(right)) = (left, right) else {
        return false;
    };
    let reaches = |from: &Ipv4Net, to: &Ipv4Net| {
        from.broadcast().to_bits().saturating_add(1) >= to.network().to_bits()
    };
    reaches(left, right) && reaches(right, left)
}

pub(super) fn merge(args: Args<'_>) -> Outcome {
    let read = |item: &str| match address(item) {
        Some(IpAddr::V4(address)) => classful(address),
        Some(IpAddr::V6(_)) => Err(Stop::Undefined),
        None if item.contains(':') && network(item)?.addr().is_ipv4() => {
            Err(Stop::Unsupported("does not merge IPv4-mapped networks"))
        }
        None => network(item),
    };
    let given = args.texts(0)?.into_iter().map(read);
    let mut given = given.collect::<Outcome<Vec<_>>>()?;
    // Here, an IPv6 network that holds the mapped addresses holds those of IPv4.
    let mapped = IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped());
    if given.iter().any(|network| network.contains(&mapped)) {
        given.retain(|network| network.addr().is_ipv6());
    }
    // OPA keeps the host's bits of an address that it has merged with nothing.
    let written = |merged: IpNet| {
        let mut sources = given.iter().filter(|network| touches(network, &merged));
        match (sources.next(), sources.next()) {
            (Some(only), None) => only.to_string(),
            _ => merged.to_string(),
        }
    };
    Ok(set(IpNet::aggregate(&given).into_iter().map(written)))
}
