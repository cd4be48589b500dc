//! Addresses as resources have them, and what their DNS names resolve to.

use ikada_model::url::join_host_port;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

/// The most addresses of one name that are used. Each is an endpoint of every service behind it.
pub const MAX_ADDRESSES: usize = 8;

/// The addresses of each name that has any.
pub type ResolvedHosts = BTreeMap<String, HostAddresses>;

/// The IP addresses of one name, all of one family.
///
/// An ingress of another zone is dialled at all of them, because its name may be that of a load
/// balancer. Any other name stands for one machine, and means the first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostAddresses {
    first: String,
    others: Vec<String>,
}

impl HostAddresses {
    /// Selects from a DNS answer, whose order does not matter, so that all nodes choose the same.
    /// IPv6 is used only for a name without IPv4, because a client may have no route for it.
    pub fn of(answer: impl IntoIterator<Item = IpAddr>) -> Option<HostAddresses> {
        let answer = answer.into_iter().map(|ip| ip.to_canonical());
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = answer.partition(IpAddr::is_ipv4);
        let family = if ipv4.is_empty() { ipv6 } else { ipv4 };

        let sorted: BTreeSet<String> = family.iter().map(IpAddr::to_string).collect();
        let mut used = sorted.into_iter().take(MAX_ADDRESSES);
        Some(HostAddresses {
            first: used.next()?,
            others: used.collect(),
        })
    }

    /// The address with the smallest text.
    pub fn first(&self) -> &str {
        &self.first
    }

    /// All but the first.
    pub fn others(&self) -> &[String] {
        &self.others
    }

    pub fn is_ipv4(&self) -> bool {
        !self.first.contains(':')
    }
}

/// An IP address or a DNS name, with a port. It is displayed as Envoy prints an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort<'a> {
    pub host: &'a str,
    pub port: u32,
}

impl<'a> HostPort<'a> {
    pub fn new(host: &'a str, port: u32) -> Self {
        HostPort { host, port }
    }

    /// Whether an endpoint of Envoy may lead here, for a caller that has no resolved names. Each
    /// zone resolves a DNS name by itself, so only the port of such a name is compared.
    pub fn may_be_at(&self, endpoint: &str) -> bool {
        if self.host.parse::<IpAddr>().is_ok() {
            self.to_string() == endpoint
        } else {
            endpoint.ends_with(&format!(":{}", self.port))
        }
    }
}

impl fmt::Display for HostPort<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_host_port(self.host, self.port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(answer: &str) -> Vec<String> {
        let found = HostAddresses::of(answer.split(' ').map(|ip| ip.parse().unwrap())).unwrap();
        [vec![found.first], found.others].concat()
    }

    #[test]
    fn order_and_repetitions_of_an_answer_do_not_matter() {
        assert_eq!(
            selected("192.0.2.2 192.0.2.1 ::ffff:192.0.2.2"),
            ["192.0.2.1", "192.0.2.2"]
        );
    }

    #[test]
    fn ipv6_is_used_only_for_a_name_without_ipv4() {
        assert_eq!(selected("2001:db8::1 203.0.113.1"), ["203.0.113.1"]);
        assert_eq!(
            selected("2001:db8::2 2001:db8::1"),
            ["2001:db8::1", "2001:db8::2"]
        );
    }

    #[test]
    fn a_large_answer_is_cut_and_an_empty_one_gives_nothing() {
        let answer = (0..=255).map(|last| IpAddr::from([192, 0, 2, last]));
        let found = HostAddresses::of(answer.clone()).unwrap();

        assert_eq!(1 + found.others().len(), MAX_ADDRESSES);
        assert_eq!(HostAddresses::of(answer.rev()), Some(found));
        assert_eq!(HostAddresses::of([]), None);
    }
}
