//! Decides which records to change. Beside each address record, a TXT record at `_ikada.NAME` has
//! the owner and the address that it wrote. A record without that mark, or with another address, is
//! somebody else's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

const MARK: &str = "_ikada.";
const TTL: u32 = 30;

pub type Names = BTreeMap<String, IpAddr>;
/// An action of Route 53, and its record.
pub type Change = (&'static str, Record);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// It is in lower case, and has no final dot.
    pub name: String,
    pub kind: String,
    pub ttl: u32,
    /// It is empty for an alias, a routing policy or several values, none of which Ikada writes.
    pub value: String,
}

#[derive(Default)]
pub struct Plan {
    /// The changes of each name, which must be applied together. They only create and delete, and
    /// Route 53 rejects both if the record has changed since it was read.
    pub changes: Vec<Vec<Change>>,
    /// The wanted names that somebody else has.
    pub taken: BTreeSet<String>,
}

/// Whether a name can be written below this domain. Route 53 would reject a whole batch for one
/// that cannot.
pub fn fits(name: &str, domain: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let is_below = name
        .strip_suffix(domain)
        .is_some_and(|rest| rest.ends_with('.'));
    is_below
        && name.len() + MARK.len() <= 253
        && name.split('.').all(is_label)
        && !name.starts_with(MARK)
}

fn records(name: &str, address: IpAddr, owner: &str) -> [Record; 2] {
    let record = |name: String, kind: &str, value: String| Record {
        name,
        kind: kind.to_owned(),
        ttl: TTL,
        value,
    };
    let kind = if address.is_ipv4() { "A" } else { "AAAA" };
    [
        record(name.to_owned(), kind, address.to_string()),
        record(
            format!("{MARK}{name}"),
            "TXT",
            format!("\"{owner} {address}\""),
        ),
    ]
}

pub fn plan(wanted: &Names, present: &[Record], domain: &str, owner: &str) -> Plan {
    let mut by_name: BTreeMap<&str, Vec<&Record>> = wanted
        .keys()
        .map(|name| (name.as_str(), Vec::new()))
        .collect();
    // Other types, such as MX, can stand beside an address.
    let matters = |record: &&Record| {
        record.name.starts_with(MARK)
            || ["A", "AAAA", "CNAME", "NS"].contains(&record.kind.as_str())
    };
    for record in present.iter().filter(matters) {
        by_name
            .entry(record.name.strip_prefix(MARK).unwrap_or(&record.name))
            .or_default()
            .push(record);
    }
    let same =
        |a: &Record, b: &Record| (&a.name, &a.kind, &a.value) == (&b.name, &b.kind, &b.value);
    let mut plan = Plan::default();
    for (name, found) in by_name.into_iter().filter(|(name, _)| fits(name, domain)) {
        let marked = found.iter().find_map(|record| {
            record
                .value
                .trim_matches('"')
                .strip_prefix(owner)?
                .strip_prefix(' ')?
                .parse()
                .ok()
        });
        let [own, new] = [marked, wanted.get(name).copied()]
            .map(|address| address.map_or(Vec::new(), |ip| records(name, ip, owner).to_vec()));
        if !found
            .iter()
            .all(|record| own.iter().any(|own| same(own, record)))
        {
            plan.taken
                .extend(wanted.contains_key(name).then(|| name.to_owned()));
            continue;
        }
        let deleted = found
            .iter()
            .filter(|record| !new.iter().any(|new| same(new, record)))
            .map(|record| ("DELETE", (*record).clone()));
        let created = new
            .iter()
            .filter(|new| !found.iter().any(|record| same(new, record)))
            .map(|record| ("CREATE", record.clone()));
        plan.changes.extend(
            Some(deleted.chain(created).collect::<Vec<_>>()).filter(|changes| !changes.is_empty()),
        );
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    fn address(host: u8) -> IpAddr {
        [127, 1, 0, host].into()
    }

    #[test]
    fn only_plain_names_below_the_domain_fit() {
        let fitting = [
            "a_b.x.test",
            "x.test",
            "ax.test",
            "*.x.test",
            "a..x.test",
            "_ikada.a.x.test",
        ]
        .map(|name| fits(name, "x.test"));
        assert_eq!(fitting, [true, false, false, false, false, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]
        #[test]
        fn one_plan_settles_a_name_and_leaves_the_records_of_others(
            wanted in prop::option::of(1..3u8),
            present in prop::option::of(1..3u8),
            mark in prop::option::of((prop::sample::select(vec!["east", "east-2"]), 1..3u8)),
        ) {
            let name = "web.x.test";
            let wanted: Names = wanted.map(|host| (name.to_owned(), address(host))).into_iter().collect();
            let of_mark = mark.map(|(owner, host)| records(name, address(host), owner)[1].clone());
            let mut zone: Vec<Record> = present.map(|host| records(name, address(host), "")[0].clone()).into_iter().chain(of_mark).collect();
            let is_own = mark.map_or(present.is_none(), |(owner, host)| owner == "east" && present.is_none_or(|present| present == host));
            let mut expected = if is_own { wanted.values().flat_map(|ip| records(name, *ip, "east")).collect() } else { zone.clone() };
            let planned = plan(&wanted, &zone, "x.test", "east");
            for (action, record) in planned.changes.concat() {
                if action == "CREATE" { zone.push(record) } else { zone.retain(|present| *present != record) }
            }
            [&mut zone, &mut expected].into_iter().for_each(|all| all.sort_by_key(|record| record.kind.clone()));
            prop_assert_eq!(&zone, &expected);
            prop_assert_eq!(planned.taken.is_empty(), is_own || wanted.is_empty());
            prop_assert!(plan(&wanted, &zone, "x.test", "east").changes.is_empty());
        }
    }
}
