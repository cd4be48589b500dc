//! The record of the addresses that belong to a proxy's machine.
//!
//! Calls to a proven address and an inbound's port get mTLS. A false entry would therefore break
//! the calls to another machine, so only the control plane writes the record. It is a set of labels
//! of the Dataplane, such as `address.ikada.io/192.0.2.7: proven`.

use super::{Dataplane, Networking};
use crate::{
    Resource,
    labels::{ADDRESS_PREFIX, BY_ADDRESS, ENV, EXCLUSION_PREFIX, INSTANCES, Labels},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Bound,
};

/// The most addresses that are recorded for one proxy.
pub const MAX_RECORDED_ADDRESSES: usize = 16;

/// A Dataplane with more inbounds has no second addresses. Each inbound asks for those, and the
/// answer reads all inbounds.
const MAX_INBOUNDS: usize = 256;

/// The feature of a transparent sidecar that reports the addresses of its machine.
pub const REPORTS_ADDRESSES_FEATURE: &str = "feature-ikada-reports-addresses";

const PROVEN: &str = "proven";
const UNPROVEN: &str = "unproven";

/// Whether an address can name one machine for other machines. That excludes `240.0.0.0/4`, from
/// which virtual IPs are taken by default.
pub fn is_machine_address(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.octets()[0] == 0 || v4.octets()[0] >= 240,
        // `::/8` has the loopback, unspecified and IPv4-mapped addresses.
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.octets()[0] == 0,
    };
    !is_special && !address.is_loopback() && !address.is_multicast()
}

impl Dataplane {
    /// Whether other proxies call it at inbounds. Only then are its addresses recorded.
    pub fn takes_calls(&self) -> bool {
        !self.is_gateway() && !self.networking.inbound.is_empty()
    }
}

impl Networking {
    /// The IP addresses that the Dataplane names as its own.
    pub fn declared_addresses(&self) -> BTreeSet<IpAddr> {
        let of_inbounds = self.inbound.iter().map(|inbound| &inbound.address);
        [&self.address, &self.advertised_address]
            .into_iter()
            .chain(of_inbounds)
            .filter_map(|text| text.parse().ok())
            .filter(|address| is_machine_address(*address))
            .collect()
    }
}

/// The recorded addresses of one proxy, each with whether it is proven.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRecord(BTreeMap<IpAddr, bool>);

impl AddressRecord {
    /// Reads the labels of a Dataplane.
    ///
    /// A node of 0.6.0 stores the address labels that a proxy or a Pod brings along, but drops
    /// [`INSTANCES`]. They therefore count only beside that label.
    pub fn read(labels: &Labels) -> AddressRecord {
        if labels.get(INSTANCES).is_none_or(|it| it != BY_ADDRESS) {
            return AddressRecord::default();
        }

        let entries = labels
            .range::<str, _>((Bound::Included(ADDRESS_PREFIX), Bound::Unbounded))
            .map_while(|(name, value)| Some((name.strip_prefix(ADDRESS_PREFIX)?, value)))
            .filter_map(|(name, value)| {
                let address = name.replace('-', ":").parse().ok()?;
                Some((address, value == PROVEN))
            });
        AddressRecord::of(entries)
    }

    /// Takes the first [`MAX_RECORDED_ADDRESSES`] that can name a machine. The first entry of an
    /// address counts.
    pub fn of(entries: impl IntoIterator<Item = (IpAddr, bool)>) -> AddressRecord {
        let mut record = BTreeMap::new();
        for (address, is_proven) in entries {
            if record.len() == MAX_RECORDED_ADDRESSES {
                break;
            }
            if is_machine_address(address) {
                record.entry(address).or_insert(is_proven);
            }
        }
        AddressRecord(record)
    }

    /// Replaces the record in the labels of a Dataplane.
    pub fn write(&self, labels: &mut Labels) {
        labels.retain(|name, _| !name.starts_with(ADDRESS_PREFIX) && name != INSTANCES);
        if !self.0.is_empty() {
            labels.insert(INSTANCES.to_owned(), BY_ADDRESS.to_owned());
        }

        for (address, is_proven) in self.entries() {
            let value = if is_proven { PROVEN } else { UNPROVEN };
            labels.insert(label_name(address), value.to_owned());
        }
    }

    /// Each address, with whether it is proven.
    pub fn entries(&self) -> impl Iterator<Item = (IpAddr, bool)> + '_ {
        self.0.iter().map(|(address, proven)| (*address, *proven))
    }

    /// Whether an address is proven. It is `None` if the address is not recorded.
    pub fn get(&self, address: IpAddr) -> Option<bool> {
        self.0.get(&address).copied()
    }

    /// Whether the record proves this address.
    pub fn proves(&self, address: IpAddr) -> bool {
        self.get(address) == Some(true)
    }
}

/// The recorded addresses that a Dataplane does not declare, such as a floating one. Each comes
/// with whether it is proven.
pub fn second_addresses(dataplane: &Resource) -> Vec<(IpAddr, bool)> {
    let mut record = AddressRecord::read(&dataplane.labels).0;
    if !record.is_empty()
        && let Some(spec) = dataplane.view::<Dataplane>()
    {
        if spec.networking.inbound.len() > MAX_INBOUNDS {
            return Vec::new();
        }
        let declared = spec.networking.declared_addresses();
        record.retain(|address, _| !declared.contains(address));
    }
    record.into_iter().collect()
}

/// Whether a label of a Dataplane only says at which addresses it is called.
pub fn is_address_label(name: &str, value: &str) -> bool {
    name.starts_with(ADDRESS_PREFIX)
        || name.starts_with(EXCLUSION_PREFIX)
        || (name == INSTANCES && value == BY_ADDRESS)
}

/// Whether these are the labels of a Pod's Dataplane, whose address comes from Kubernetes. Unlike
/// the Pod's uid, this reaches the global.
pub fn is_of_pod(labels: &Labels) -> bool {
    labels.get(ENV).is_some_and(|env| env == "kubernetes")
}

/// A label's name has no colon, and must end in a letter or a digit.
fn label_name(address: IpAddr) -> String {
    let mut name = format!("{ADDRESS_PREFIX}{address}").replace(':', "-");
    if name.ends_with('-') {
        name.push('0');
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::qualified_name_errors;

    fn proven(addresses: &[&str]) -> AddressRecord {
        AddressRecord::of(addresses.iter().map(|it| (it.parse().unwrap(), true)))
    }

    #[test]
    fn a_record_survives_its_labels_which_are_valid() {
        let mut record = proven(&["192.0.2.7", "2001:db8::7", "2001:db8::"]);
        record.0.insert("172.17.0.1".parse().unwrap(), false);
        let mut labels = Labels::from([("app".to_owned(), "web".to_owned())]);

        record.write(&mut labels);

        assert_eq!(AddressRecord::read(&labels), record);
        assert_eq!(labels["address.ikada.io/2001-db8--7"], "proven");
        for name in labels.keys() {
            assert_eq!(qualified_name_errors(name), Vec::<String>::new(), "{name}");
        }

        AddressRecord::default().write(&mut labels);
        assert_eq!(Vec::from_iter(labels.keys()), ["app"]);
    }

    #[test]
    fn labels_that_a_proxy_has_registered_at_a_node_of_0_6_0_prove_nothing() {
        let planted = ("address.ikada.io/192.0.2.7".to_owned(), "proven".to_owned());

        let record = AddressRecord::read(&Labels::from([planted]));

        assert_eq!(record, AddressRecord::default());
    }

    #[test]
    fn addresses_that_name_no_machine_are_not_recorded() {
        let record = proven(&[
            "0.0.0.0",
            "127.0.0.2",
            "169.254.0.1",
            "224.0.0.18",
            "241.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::ffff:192.0.2.7",
            "fe80::1",
            "ff02::1",
        ]);

        assert_eq!(record, AddressRecord::default());
    }

    #[test]
    fn a_record_is_bounded() {
        let many = (0..=255).map(|last| (IpAddr::from([192, 0, 2, last]), true));

        assert_eq!(
            AddressRecord::of(many).entries().count(),
            MAX_RECORDED_ADDRESSES
        );
    }
}
