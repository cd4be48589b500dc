//! The incoming connections that a proxy's firewall lets past its sidecar.
//!
//! They reach the bare application, so a call by address must not use mTLS for them. The control
//! plane records them in labels of the Dataplane, such as `exclusion.ikada.io/port-9000-9100` and
//! `exclusion.ikada.io/from-10.0.0.0_8`.

use crate::labels::{EXCLUSION_PREFIX, Labels};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr, ops::Bound};

/// The key of a sidecar's `dynamicMetadata` with the text for [`InboundExclusions::parse`].
pub const EXCLUSIONS_KEY: &str = "ikada.inbound-exclusions";

/// More ranges and networks than these count as unknown.
const MAX_EXCLUSIONS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum InboundExclusion {
    Unknown,
    Ports { first: u16, last: u16 },
    Clients(IpNet),
}

impl InboundExclusion {
    fn parse(text: &str) -> InboundExclusion {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        if let (Ok(first), Ok(last)) = (first.trim().parse(), last.trim().parse()) {
            return InboundExclusion::Ports { first, last };
        }

        let address = text.parse::<IpAddr>().map(IpNet::from);
        let network = address.or_else(|_| text.parse());
        network.map_or(InboundExclusion::Unknown, InboundExclusion::Clients)
    }

    /// A label's name has no colon, and no slash after its prefix.
    fn label_name(self) -> String {
        let name = match self {
            InboundExclusion::Unknown => "unknown".to_owned(),
            InboundExclusion::Ports { first, last } if first == last => format!("port-{first}"),
            InboundExclusion::Ports { first, last } => format!("port-{first}-{last}"),
            InboundExclusion::Clients(network) => format!("from-{network}"),
        };
        let name = name.replace(':', "-").replace('/', "_");
        format!("{EXCLUSION_PREFIX}{name}")
    }

    fn of_label(name: &str) -> InboundExclusion {
        match name.split_once('-') {
            Some(("port", range)) => InboundExclusion::parse(range),
            Some(("from", network)) => {
                InboundExclusion::parse(&network.replace('-', ":").replace('_', "/"))
            }
            _ => InboundExclusion::Unknown,
        }
    }
}

/// The ports and the clients that are excluded from one proxy's redirection. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboundExclusions(BTreeSet<InboundExclusion>);

impl InboundExclusions {
    /// Those of a proxy whose firewall may exclude anything.
    pub fn unknown() -> InboundExclusions {
        InboundExclusions([InboundExclusion::Unknown].into())
    }

    fn of(all: impl Iterator<Item = InboundExclusion>) -> InboundExclusions {
        let all = Vec::from_iter(all.take(MAX_EXCLUSIONS + 1));
        if all.len() > MAX_EXCLUSIONS || all.contains(&InboundExclusion::Unknown) {
            return InboundExclusions::unknown();
        }
        InboundExclusions(all.into_iter().collect())
    }

    /// Reads a list such as `22,9000-9100,10.0.0.0/8`. One that cannot be read is unknown.
    pub fn parse(text: &str) -> InboundExclusions {
        let items = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        InboundExclusions::of(items.map(InboundExclusion::parse))
    }

    /// Reads the labels of a Dataplane.
    pub fn read(labels: &Labels) -> InboundExclusions {
        let names = labels
            .range::<str, _>((Bound::Included(EXCLUSION_PREFIX), Bound::Unbounded))
            .map_while(|(name, _)| name.strip_prefix(EXCLUSION_PREFIX));
        InboundExclusions::of(names.map(InboundExclusion::of_label))
    }

    /// Replaces the exclusions in the labels of a Dataplane.
    pub fn write(&self, labels: &mut Labels) {
        labels.retain(|name, _| !name.starts_with(EXCLUSION_PREFIX));
        labels.extend(self.0.iter().map(|it| (it.label_name(), "true".to_owned())));
    }

    /// Whether any connection may be excluded.
    pub fn is_unknown(&self) -> bool {
        self.0.contains(&InboundExclusion::Unknown)
    }

    /// Whether this port is excluded for all clients.
    pub fn has_port(&self, port: u16) -> bool {
        self.0.iter().any(|it| match *it {
            InboundExclusion::Ports { first, last } => (first..=last).contains(&port),
            _ => false,
        })
    }

    fn networks(&self) -> impl Iterator<Item = &IpNet> {
        self.0.iter().filter_map(|it| match it {
            InboundExclusion::Clients(network) => Some(network),
            _ => None,
        })
    }

    /// The excluded clients, as a list for [`InboundExclusions::parse`].
    pub fn client_list(&self) -> String {
        Vec::from_iter(self.networks().map(IpNet::to_string)).join(",")
    }

    /// Whether a client's call to `destination` is excluded. It comes from the first of the
    /// client's `sources` that has the same IP family. No exclusion applies to a local call.
    pub fn has_client(&self, sources: &[IpAddr], destination: IpAddr) -> bool {
        if destination.is_loopback() || sources.contains(&destination) {
            return false;
        }

        let mut sources = sources.iter();
        let source = sources.find(|it| it.is_ipv4() == destination.is_ipv4());
        source.is_some_and(|source| self.networks().any(|it| it.contains(source)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::qualified_name_errors;
    use proptest::prelude::*;

    #[test]
    fn a_list_names_ports_and_clients() {
        let all = InboundExclusions::parse("22, 9000-9100,10.1.0.0/16,fd00::5");
        let is_excluded = |sources: &[&str], destination: &str| {
            let sources = Vec::from_iter(sources.iter().map(|it| it.parse().unwrap()));
            all.has_client(&sources, destination.parse().unwrap())
        };

        assert!(!all.is_unknown());
        assert_eq!(
            [22, 23, 9100, 9101].map(|port| all.has_port(port)),
            [true, false, true, false]
        );
        assert!(is_excluded(&["10.1.2.3"], "10.2.0.1"));
        assert!(is_excluded(&["10.2.0.2", "fd00::5"], "fd00::1"));
        assert!(!is_excluded(&["10.2.0.2", "10.1.2.3"], "10.2.0.1"));
        assert!(!is_excluded(&["10.1.2.3"], "10.1.2.3"));
        assert!(!is_excluded(&["10.1.2.3"], "127.0.0.1"));
    }

    #[test]
    fn a_list_that_is_malformed_or_too_long_is_unknown() {
        let long = Vec::from_iter((0..=MAX_EXCLUSIONS).map(|port| port.to_string()));

        for text in ["22,ssh", "70000", "10.0.0.0/33", &long.join(",")] {
            assert!(InboundExclusions::parse(text).is_unknown(), "{text}");
        }
        assert_eq!(InboundExclusions::parse(""), InboundExclusions::default());
    }

    fn any_item() -> impl Strategy<Value = String> {
        prop_oneof![
            any::<[u16; 2]>().prop_map(|[first, last]| format!("{first}-{last}")),
            (any::<IpAddr>(), 0..=32).prop_map(|(ip, length)| format!("{ip}/{length}")),
            "22|::/0|fd00::|[0-9a-f:./_-]{0,8}",
        ]
    }

    proptest! {
        #[test]
        fn any_list_survives_its_labels_which_are_valid(
            items in prop::collection::vec(any_item(), 0..4),
        ) {
            let all = InboundExclusions::parse(&items.join(","));
            let mut labels = Labels::new();
            InboundExclusions::parse("1").write(&mut labels);

            all.write(&mut labels);

            prop_assert_eq!(InboundExclusions::read(&labels), all);
            for name in labels.keys() {
                prop_assert!(qualified_name_errors(name).is_empty(), "{}", name);
            }
        }
    }
}
