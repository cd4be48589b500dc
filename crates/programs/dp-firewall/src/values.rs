//! Ports, users and networks as flags and files write them. Nothing gets into a firewall's rule but
//! by way of these types.

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;
use std::{fmt::Display, net::IpAddr, str::FromStr};

/// A value of the configuration cannot be parsed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum InvalidValue {
    #[error("{0} is neither a string nor a number")]
    NotScalar(Value),
    #[error("{0:?} is not a port from 1 to 65535")]
    Port(String),
    #[error("{0:?} is neither a port from 1 to 65535 nor a range like 8000-8100")]
    PortRange(String),
    #[error("{0:?} is neither a UID nor a range like 1000-1010")]
    UidRange(String),
    #[error("{0:?} is neither an IP address nor a network like 10.0.0.0/8")]
    Network(String),
    #[error("{0:?} is neither tcp nor udp")]
    Protocol(String),
    #[error("{0:?} has no UID: write it like tcp:443:1000")]
    MissingUid(String),
    #[error("{0:?} is not an interface and a network like docker0:172.17.0.0/16")]
    VirtualNetwork(String),
}

/// An item of a [`List`].
pub trait Item: Sized {
    /// This character separates several items in one string.
    const SEPARATOR: char = ',';
    fn parse(text: &str) -> Result<Self, InvalidValue>;
}

/// A list, one value, or a text with several.
#[derive(Debug, Clone, PartialEq)]
pub struct List<T>(pub Vec<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        List(Vec::new())
    }
}

fn items<T: Item>(text: &str) -> Result<Vec<T>, InvalidValue> {
    text.split(T::SEPARATOR)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(T::parse)
        .collect()
}

fn scalar(value: &Value) -> Result<String, InvalidValue> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        other => Err(InvalidValue::NotScalar(other.clone())),
    }
}

/// Deserializes a string that may be written as a number.
pub fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    scalar(&Value::deserialize(from)?).map_err(D::Error::custom)
}

/// A port, as a number or a text.
pub fn port<'de, D: Deserializer<'de>>(from: D) -> Result<u16, D::Error> {
    let text = text(from)?;
    text.trim()
        .parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| D::Error::custom(InvalidValue::Port(text)))
}

impl<'de, T: Item> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let values = match Value::deserialize(from)? {
            Value::Array(values) => values,
            one => vec![one],
        };
        let mut all = Vec::new();
        for value in &values {
            all.extend(
                scalar(value)
                    .and_then(|text| items(&text))
                    .map_err(D::Error::custom)?,
            );
        }
        Ok(List(all))
    }
}

/// `22`, or `8000-8100` with both ends.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Span<T>(pub T, pub T);

impl<T: FromStr + PartialOrd + Display> Span<T> {
    fn read(text: &str) -> Option<Span<T>> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(Span(first.trim().parse().ok()?, last.trim().parse().ok()?))
            .filter(|span| span.0 <= span.1)
    }
    /// Returns whether the range includes a number.
    pub fn contains(&self, number: T) -> bool {
        self.0 <= number && number <= self.1
    }
    /// Formats the range with a firewall's separator.
    pub fn text(&self, sign: char) -> String {
        if self.0 == self.1 {
            self.0.to_string()
        } else {
            format!("{}{sign}{}", self.0, self.1)
        }
    }
}

impl Item for Span<u16> {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        Span::read(text)
            .filter(|span| span.0 != 0)
            .ok_or_else(|| InvalidValue::PortRange(text.to_owned()))
    }
}

impl Item for Span<u32> {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        Span::read(text).ok_or_else(|| InvalidValue::UidRange(text.to_owned()))
    }
}

impl Item for IpNet {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let network = text
            .parse::<IpNet>()
            .ok()
            .or_else(|| Some(text.parse::<IpAddr>().ok()?.into()));
        network
            .map(|network| network.trunc())
            .ok_or_else(|| InvalidValue::Network(text.to_owned()))
    }
}

/// What is redirected: TCP, and UDP for DNS.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

impl Item for Protocol {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        Protocol::BOTH
            .into_iter()
            .find(|p| p.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| InvalidValue::Protocol(text.to_owned()))
    }
}

/// `[[PROTOCOLS:]PORTS:]UIDS`; a part that is left out, or `*`, means all.
#[derive(Debug, Clone, PartialEq)]
pub struct UserPorts {
    pub protocols: Vec<Protocol>,
    pub ports: Vec<Span<u16>>,
    pub users: Vec<Span<u32>>,
}

impl Item for UserPorts {
    const SEPARATOR: char = ';';
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let mut parts = text.rsplitn(3, ':').map(str::trim);
        let mut part = |all: &'static str| {
            parts
                .next()
                .filter(|part| !matches!(*part, "" | "*"))
                .unwrap_or(all)
        };
        let read = UserPorts {
            users: items(part(""))?,
            ports: items(part("1-65535"))?,
            protocols: items(part("tcp,udp"))?,
        };
        if read.users.is_empty() {
            Err(InvalidValue::MissingUid(text.to_owned()))
        } else {
            Ok(read)
        }
    }
}

/// `INTERFACE:NETWORK`: containers or virtual machines whose traffic counts as this machine's. A
/// `+` at the end of the interface is a wildcard.
#[derive(Debug, Clone, PartialEq)]
pub struct VirtualNetwork {
    pub interface: String,
    pub network: IpNet,
}

impl Item for VirtualNetwork {
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let is_name = |name: &str| {
            let rest = name
                .strip_suffix('+')
                .unwrap_or(name)
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            rest && name.len() <= 15 && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        };
        let parts = text.split_once(':').filter(|(name, _)| is_name(name));
        let (interface, network) =
            parts.ok_or_else(|| InvalidValue::VirtualNetwork(text.to_owned()))?;
        Ok(VirtualNetwork {
            interface: interface.to_owned(),
            network: Item::parse(network)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn users_with_and_without_ports() {
        let read = |text| UserPorts::parse(text).map(|r| (r.protocols.len(), r.ports, r.users));
        assert_eq!(
            read("1000"),
            Ok((2, vec![Span(1, 65535)], vec![Span(1000, 1000)]))
        );
        assert_eq!(
            read("udp:*:5-7"),
            Ok((1, vec![Span(1, 65535)], vec![Span(5, 7)]))
        );
        assert_eq!(
            read("22,80-90:0"),
            Ok((2, vec![Span(22, 22), Span(80, 90)], vec![Span(0, 0)]))
        );
        for wrong in ["tcp:80:*", "sctp:80:1", "a:tcp:80:1", "90-80:1", "0:1"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            cases: 1000,
            failure_persistence: None,
            ..Default::default()
        })]
        #[test]
        fn no_name_of_an_interface_breaks_out_of_a_rule(name in "[a-c+\"\n ;#-]{0,4}") {
            if let Ok(read) = VirtualNetwork::parse(&format!("{name}:10.0.0.0/8")) {
                prop_assert!(!read.interface.contains(['"', '\n', ' ', ';', '#']));
                prop_assert!(!read.interface.starts_with('-'));
            }
        }
    }
}
