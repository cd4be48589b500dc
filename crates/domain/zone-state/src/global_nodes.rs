//! What a zone has learned about the nodes of its global: their addresses, and the CAs of their
//! certificates. The global stores which of those CAs each zone trusts.
//!
//! A CA is identified by its key, which a renewal keeps.

use crate::zones::{self, GlobalAccess, Membership, put_record, read_record};
use ikada_model::{JsonExt, Key, Kind};
use ikada_pki::{certificate_fingerprint, certificate_pem, certificates_der};
use ikada_world::{Op, Put, World};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A zone forgets the former CAs of its global when it knows more than this many.
pub const MAX_CAS: usize = 64;

/// The field of a ZoneInsight's `sync` with the ids of the zone's tokens, oldest first.
pub const TOKEN_IDS: &str = "tokenIds";

/// The SHA-256 of the public keys of some CAs, in hexadecimal.
pub type CaIds = BTreeSet<String>;

/// The record in a zone.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LearnedNodes {
    /// What the zone was told to dial. If it is told to dial none of these any more, `addresses`
    /// may be those of another global.
    configured: BTreeSet<String>,
    addresses: BTreeSet<String>,
    /// The CAs that the global has ever announced, oldest first. A zone may trust others too.
    cas: Vec<String>,
}

impl LearnedNodes {
    fn key() -> Key {
        Key::new(Kind::Config, "", "ikada-sync-nodes")
    }

    fn read(world: &World) -> LearnedNodes {
        read_record(world, &LearnedNodes::key()).unwrap_or_default()
    }
}

/// What the global knows about how a zone reaches it. It stays while the zone is offline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneReport {
    /// The present and former CAs of the global that the zone trusts.
    pub cas: CaIds,
    /// The zone replaces those CAs by itself. It does not if they are in a file of the operator.
    pub follows_cas: bool,
    /// The zone learns the addresses of new nodes.
    pub follows_nodes: bool,
    /// The id of the token of the zone's connection, by which it is revoked.
    pub token_id: Option<String>,
    /// The id of the key that has signed that token.
    pub token_key: Option<String>,
    /// The zone exchanges that token when the global has a newer key.
    pub renews_token: bool,
}

fn report_key(zone: &str) -> Key {
    Key::new(Kind::Config, "", &format!("ikada-sync-keys-{zone}"))
}

/// The readable certificates of a bundle as PEM, by their ids.
fn by_id(bundle: &str) -> BTreeMap<String, String> {
    let entry = |block: &str| {
        let der = certificates_der(block).ok()?.pop()?;
        let hash = certificate_fingerprint(&der).ok()?;
        let id = hex::encode(hash);
        Some((id, certificate_pem(&der)))
    };

    // A bundle may be longer than a chain, so each block is read alone.
    let blocks = bundle.split_inclusive("-----END CERTIFICATE-----");
    blocks.filter_map(entry).collect()
}

/// The nodes of the global that a zone with these configured addresses has learned.
pub fn learned_addresses(world: &World, configured: &[String]) -> BTreeSet<String> {
    let learned = LearnedNodes::read(world);
    if configured.iter().any(|it| learned.configured.contains(it)) {
        learned.addresses
    } else {
        BTreeSet::new()
    }
}

/// Adds the CAs of an announcement, which lists them oldest first, to those that are known.
fn in_order_of_age(mut known: Vec<String>, announced: &str) -> Vec<String> {
    let blocks = announced.split_inclusive("-----END CERTIFICATE-----");
    let ids: Vec<String> = blocks.flat_map(|block| by_id(block).into_keys()).collect();

    let mut position = known.len();
    for id in ids.into_iter().rev() {
        match known.iter().position(|other| *other == id) {
            Some(found) => position = found,
            None => known.insert(position, id),
        }
    }
    known.drain(..known.len().saturating_sub(MAX_CAS));
    known
}

/// Moves a bundle on to the announced CAs of the global, and keeps all others. Returns `None` if
/// nothing changes. `known` has the global's CAs, oldest first.
///
/// It never goes back, because the announcement may come from a node that is behind. A zone that
/// trusts no CA of the global, such as one behind a proxy that ends TLS, gains none.
fn replace_cas(bundle: &str, known: &[String], announced: &str) -> Option<String> {
    let trusted = by_id(bundle);
    let announced = by_id(announced);
    let oldest_trusted = known.iter().position(|id| trusted.contains_key(id))?;
    let oldest_announced = known.iter().position(|id| announced.contains_key(id))?;
    let withdrawn = &known[..oldest_trusted.max(oldest_announced)];

    let mut next = trusted.clone();
    next.extend(announced);
    next.retain(|id, _| !withdrawn.contains(id));

    let is_changed = !next.keys().eq(trusted.keys());
    is_changed.then(|| next.into_values().collect())
}

/// Stores in a zone what its global has announced. The result is empty if that is known.
///
/// The CAs go into the membership. A CA file of the settings is the operator's, and still wins.
pub fn learn(
    world: &World,
    configured: &[String],
    addresses: BTreeSet<String>,
    ca_pem: &str,
) -> Vec<Op> {
    let former = LearnedNodes::read(world);
    let cas = in_order_of_age(former.cas.clone(), ca_pem);
    let mut ops = Vec::new();

    if let Some(Membership::Joined(access)) = zones::membership(world)
        && let Some(ca_pem) = replace_cas(&access.ca_pem, &cas, ca_pem)
    {
        let membership = Membership::Joined(GlobalAccess { ca_pem, ..access });
        let put = put_record(world, zones::membership_key(), &membership);
        ops.push(Op::Put(put));
    }

    let learned = LearnedNodes {
        configured: configured.iter().cloned().collect(),
        addresses,
        cas,
    };
    if learned != former {
        ops.push(Op::Put(put_record(world, LearnedNodes::key(), &learned)));
    }
    ops
}

/// The present and former CAs of the global that a zone has in this bundle.
pub fn trusted_cas(world: &World, bundle: &str) -> CaIds {
    let trusted = by_id(bundle);
    let known = LearnedNodes::read(world).cas.into_iter();
    known.filter(|id| trusted.contains_key(id)).collect()
}

/// The last report of a zone. Kuma sends none, so there is none either if it has made the zone's
/// last connection.
pub fn report(global: &World, zone: &str) -> Option<ZoneReport> {
    let insight = global.find(Kind::ZoneInsight, "", zone);
    let last = insight.and_then(|it| it.spec.value()["subscriptions"].items().last());
    let tag = last.map(|subscription| subscription["version"]["kumaCp"]["gitTag"].text());
    if tag.is_some_and(|tag| !tag.starts_with("ikada-")) {
        return None;
    }

    read_record(global, &report_key(zone))
}

/// The ids of the tokens with which a zone has connected. Only its report has the one that it last
/// used with a global of 0.6.0.
pub fn token_ids(global: &World, zone: &str) -> BTreeSet<String> {
    let insight = global.find(Kind::ZoneInsight, "", zone);
    let noted = insight.map(|it| it.spec.value()["sync"][TOKEN_IDS].texts());
    let report: Option<ZoneReport> = read_record(global, &report_key(zone));

    let noted = noted.into_iter().flatten().map(str::to_owned);
    noted.chain(report.and_then(|it| it.token_id)).collect()
}

/// Stores the report of a zone. Returns `None` if it is stored already.
pub fn write_report(global: &World, zone: &str, new: &ZoneReport) -> Option<Op> {
    if read_record(global, &report_key(zone)).as_ref() == Some(new) {
        return None;
    }

    Some(Op::Put(Put {
        owner: Some(Key::new(Kind::Zone, "", zone)),
        ..put_record(global, report_key(zone), new)
    }))
}

impl ZoneReport {
    fn has(&self, ca_pem: &str) -> bool {
        by_id(ca_pem).keys().any(|id| self.cas.contains(id))
    }
}

/// Whether a zone may lose its global if that shows certificates of this CA. It is true without a
/// report, and false for a zone that relies on no CA of the global.
pub fn may_reject(global: &World, zone: &str, ca_pem: &str) -> bool {
    report(global, zone).is_none_or(|report| !report.cas.is_empty() && !report.has(ca_pem))
}

/// Whether a zone may still accept a CA that the global has withdrawn. It is true without a report.
pub fn still_trusts(global: &World, zone: &str, ca_pem: &str) -> bool {
    report(global, zone).is_none_or(|report| report.has(ca_pem))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Labels, Timestamp};
    use ikada_world::{Command, EntryMeta};
    use std::time::SystemTime;

    fn apply(world: &mut World, ops: impl IntoIterator<Item = Op>) {
        let entry = EntryMeta {
            index: world.index() + 1,
            time: Timestamp(1),
        };
        let command = Command {
            id: u128::from(entry.index).to_be_bytes(),
            ops: ops.into_iter().collect(),
        };
        world.advance(entry, &command).1.unwrap();
    }

    fn new_ca() -> String {
        let pair = ikada_pki::server_ca("global", SystemTime::now());
        pair.unwrap().cert_pem
    }

    fn joined_with(ca_pem: &str) -> World {
        let access = GlobalAccess {
            ca_pem: ca_pem.to_owned(),
            ..GlobalAccess::default()
        };
        let mut world = World::empty();
        apply(&mut world, zones::join(access));
        world
    }

    /// Returns the CAs that the zone trusts afterwards.
    fn announce(zone: &mut World, ca_pem: &str) -> BTreeMap<String, String> {
        let ops = learn(zone, &[], BTreeSet::new(), ca_pem);
        if !ops.is_empty() {
            apply(zone, ops);
        }

        assert!(learn(zone, &[], BTreeSet::new(), ca_pem).is_empty());
        match zones::membership(zone) {
            Some(Membership::Joined(access)) => by_id(&access.ca_pem),
            _ => panic!("the zone is no member"),
        }
    }

    #[test]
    fn a_zone_replaces_the_cas_of_its_global_and_keeps_all_others() {
        let old = new_ca();
        let new = new_ca();
        let foreign = new_ca();
        let mut zone = joined_with(&format!("{old}{foreign}"));

        let trusted = announce(&mut zone, &format!("{old}{new}"));
        assert_eq!(trusted, by_id(&format!("{old}{new}{foreign}")));

        assert_eq!(announce(&mut zone, ""), trusted);
        assert_eq!(announce(&mut zone, "no certificate"), trusted);
        assert_eq!(announce(&mut zone, &new), by_id(&format!("{new}{foreign}")));
    }

    #[test]
    fn a_zone_does_not_follow_a_node_that_is_behind() {
        let old = new_ca();
        let new = new_ca();
        let both = format!("{old}{new}");
        let mut zone = joined_with(&old);
        announce(&mut zone, &both);

        assert_eq!(announce(&mut zone, &old), by_id(&both));
        announce(&mut zone, &new);
        assert_eq!(announce(&mut zone, &both), by_id(&new));

        let mut joined_late = joined_with(&new);
        announce(&mut joined_late, &new);
        assert_eq!(announce(&mut joined_late, &both), by_id(&new));
    }

    #[test]
    fn a_zone_that_trusts_no_ca_of_its_global_gains_none() {
        for bundle in [new_ca(), String::new()] {
            let mut zone = joined_with(&bundle);

            assert_eq!(announce(&mut zone, &new_ca()), by_id(&bundle));
        }
    }

    #[test]
    fn learned_addresses_are_ignored_once_the_zone_is_told_to_dial_elsewhere() {
        let configured = ["grpcs://a:5685".to_owned(), "grpcs://other:5685".to_owned()];
        let nodes = BTreeSet::from(["grpcs://b:5685".to_owned()]);
        let mut zone = World::empty();
        let ops = learn(&zone, &configured[..1], nodes.clone(), "");
        apply(&mut zone, ops);

        assert_eq!(learned_addresses(&zone, &configured), nodes);
        assert!(learned_addresses(&zone, &configured[1..]).is_empty());
    }

    #[test]
    fn the_global_knows_which_of_its_cas_a_zone_trusts() {
        let old = new_ca();
        let new = new_ca();
        let both = format!("{old}{new}");
        let mut zone = joined_with(&old);
        announce(&mut zone, &both);
        announce(&mut zone, &new);

        let key = Key::new(Kind::Zone, "", "east");
        let east = Put::new(key, Labels::new(), Json::from(serde_json::json!({})));
        let mut global = World::empty();
        apply(&mut global, [Op::Put(east)]);
        assert!(may_reject(&global, "east", &new));
        assert!(still_trusts(&global, "east", &old));

        for (bundle, rejects_new, trusts_old) in [
            (&old, true, true),
            (&both, false, true),
            (&new, false, false),
            (&new_ca(), false, false),
        ] {
            let report = ZoneReport {
                cas: trusted_cas(&zone, bundle),
                ..ZoneReport::default()
            };
            let op = write_report(&global, "east", &report);
            apply(&mut global, op);

            assert_eq!(may_reject(&global, "east", &new), rejects_new);
            assert_eq!(still_trusts(&global, "east", &old), trusts_old);
        }

        // The zone goes back to Kuma, which sends no report.
        let insight = serde_json::json!({"subscriptions": [{"id": "later"}]});
        let key = Key::new(Kind::ZoneInsight, "", "east");
        let insight = Put::new(key, Labels::new(), Json::from(insight));
        apply(&mut global, [Op::Put(insight)]);
        assert_eq!(report(&global, "east"), None);
    }
}
