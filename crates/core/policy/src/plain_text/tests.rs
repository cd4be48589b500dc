use super::*;
use crate::{inbound::inbound_rules, testing::world};
use ikada_model::{Json, Key, kinds::mesh_traffic_permission::MAX_PLAIN_TEXT_ITEMS};
use proptest::{collection::vec, prelude::*};
use serde_json::json;

fn resource(kind: Kind, mesh: &str, name: &str, spec: &Value) -> Resource {
    Resource::new(Key::new(kind, mesh, name), Json::from_value(spec))
}

fn conf<T: ToString>(allow: &[T], deny: &[T]) -> Value {
    let items = |list: &[T]| {
        Vec::from_iter(
            list.iter()
                .map(|it| json!({PLAIN_TEXT_FROM: it.to_string()})),
        )
    };
    json!([{"default": {"allow": items(allow), "deny": items(deny)}}])
}

fn rules<T: ToString>(allow: &[T], deny: &[T]) -> AddressRules {
    let spec = json!({"rules": conf(allow, deny)});
    let permission = Arc::new(resource(Kind::MeshTrafficPermission, "m", "p", &spec));
    AddressRules::of(&inbound_rules([&permission]))
}

fn ranges(allow: &[&str], deny: &[&str], mode: TlsMode) -> Vec<String> {
    let ranges = rules(allow, deny).accepted_ranges(mode);
    ranges.iter().map(IpNet::to_string).collect()
}

#[test]
fn a_strict_inbound_accepts_the_allowed_ranges_without_the_denied() {
    let allow = ["fd00::1", "10.0.0.0/30", "10.0.1.1", "10.0.1.0"];

    assert_eq!(
        ranges(&allow, &["10.0.0.1"], TlsMode::Strict),
        ["10.0.0.0/32", "10.0.0.2/31", "10.0.1.0/31", "fd00::1/128"]
    );
    assert!(ranges(&["10.0.0.1"], &["10.0.0.0/8"], TlsMode::Strict).is_empty());
}

#[test]
fn a_permissive_inbound_accepts_all_but_the_denied() {
    let permissive = TlsMode::Permissive;

    assert_eq!(
        ranges(&["10.0.0.1"], &[], permissive),
        ["0.0.0.0/0", "::/0"]
    );
    assert_eq!(
        ranges(&[], &["64.0.0.0/2"], permissive),
        ["0.0.0.0/2", "128.0.0.0/1", "::/0"]
    );
}

#[test]
fn a_value_that_cannot_be_read_allows_nobody_and_denies_everybody() {
    assert!(ranges(&["db.test"], &[], TlsMode::Strict).is_empty());
    assert!(ranges(&[], &["db.test"], TlsMode::Permissive).is_empty());
}

#[test]
fn too_many_ranges_admit_less_than_was_written() {
    let spread = |i: usize| Ipv6Addr::from_bits(((i as u128) << 120) | 1);
    let denied = Vec::from_iter((0..MAX_PLAIN_TEXT_ITEMS).map(spread));

    let ranges = rules(&[], &denied).accepted_ranges(TlsMode::Permissive);

    assert_eq!(ranges.len(), MAX_RANGES);
    assert_eq!(ranges[0], EVERY_ADDRESS[0]);
    for address in denied.into_iter().map(IpAddr::V6) {
        assert!(!ranges.iter().any(|range| range.contains(&address)));
    }
}

#[test]
fn a_permission_admits_an_address_only_to_the_port_that_it_selects() {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let inbound =
        |port, name| json!({"port": port, "name": name, "tags": {"kuma.io/service": "db"}});
    let inbounds = [inbound(5432, "sql"), inbound(9187, "metrics")];
    let networking = json!({"networking": {"address": "10.0.0.1", "inbound": inbounds}});
    let permission = json!({
        "targetRef": {"kind": "Dataplane", "sectionName": "metrics"},
        "rules": conf(&["10.0.9.0/24"], &["10.0.9.9"]),
    });
    let dataplane = resource(Kind::Dataplane, "m", "db-1", &networking);
    let world = world(vec![
        resource(Kind::Mesh, "", "m", &json!({"mtls": mtls})),
        resource(Kind::MeshTrafficPermission, "m", "scrape", &permission),
    ]);

    let policies = PlainTextPolicies::new(&world, &dataplane, "default").unwrap();
    let decide = |port, address: &str| policies.decide(port, address.parse().unwrap());

    assert!(matches!(
        decide(9187, "10.0.9.1"),
        PlainTextVerdict::Allowed(_)
    ));
    assert!(matches!(
        decide(9187, "10.0.9.9"),
        PlainTextVerdict::Denied(_)
    ));
    assert!(matches!(
        decide(9187, "10.0.8.1"),
        PlainTextVerdict::Rejected
    ));
    assert!(matches!(
        decide(5432, "10.0.9.1"),
        PlainTextVerdict::Rejected
    ));
}

/// Addresses that often share a prefix, also at both ends of each family.
fn address() -> impl Strategy<Value = IpAddr> {
    let near = (any::<bool>(), any::<bool>(), 0u8..16);
    near.prop_map(|(is_ipv4, is_high, offset)| match (is_ipv4, is_high) {
        (true, false) => Ipv4Addr::from_bits(offset.into()).into(),
        (true, true) => Ipv4Addr::from_bits(u32::MAX - u32::from(offset)).into(),
        (false, false) => Ipv6Addr::from_bits(offset.into()).into(),
        (false, true) => Ipv6Addr::from_bits(u128::MAX - u128::from(offset)).into(),
    })
}

fn network() -> impl Strategy<Value = IpNet> {
    let host_bits = prop_oneof![9 => 0u8..4, 1 => 0u8..=128];
    (address(), host_bits).prop_map(|(address, host_bits)| {
        let length = IpNet::from(address).prefix_len().saturating_sub(host_bits);
        IpNet::new_assert(address, length).trunc()
    })
}

proptest! {
    #[test]
    fn the_ranges_have_exactly_the_addresses_that_are_let_through(
        allow in vec(network(), 0..12),
        deny in vec(network(), 0..5),
        callers in vec(address(), 32),
        mode in prop_oneof![Just(TlsMode::Strict), Just(TlsMode::Permissive)],
    ) {
        let rules = rules(&allow, &deny);
        let ranges = rules.accepted_ranges(mode);

        let all = allow.iter().chain(&deny).chain(&ranges);
        for address in all.flat_map(|it| [it.network(), it.broadcast()]).chain(callers) {
            // Envoy gives such a caller its IPv4 address.
            if address.to_canonical() != address {
                continue;
            }
            prop_assert_eq!(
                ranges.iter().any(|range| range.contains(&address)),
                rules.decide(mode, address).reaches_application(),
                "{}", address
            );
        }
        for pair in ranges.windows(2) {
            prop_assert!(pair[0].broadcast() < pair[1].network());
            prop_assert!(!pair[0].is_sibling(&pair[1]));
        }
    }
}
