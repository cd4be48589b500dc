//! The relay with a catalogue. In every test, the bed checks that Envoy loses nothing in use.

use super::{catalogue_model::*, *};
use crate::{
    names::FormerNames,
    state::{catalogue_stream::NO_LISTENER, expansions::MAX_PER_STEP},
    wire::UNKNOWN_VERSION,
};
use ikada_first_use::catalogue::Table;
use std::time::Duration;

/// Four services, of which the second is in use.
fn using_one(form: Form) -> Bed {
    let mut bed = Bed::new(form, 4);
    bed.load(1);
    assert_eq!(std::mem::take(&mut bed.updates), ["c0", "c1", "l1"]);
    bed.requests.clear();
    bed
}

#[test]
fn a_service_that_was_never_used_loads_without_the_control_plane() {
    let mut bed = Bed::new(Form::Catalogue, 4);
    bed.disconnect();
    bed.load(1);
    bed.reload();
    bed.load(2);
    assert_eq!(bed.updates, ["c0", "c1", "l1", "c2", "l2"]);
    assert_eq!(bed.state.counts(), (4, 2));
    bed.crash_envoy();
    bed.load(3);
    assert!((1..4).all(|n| bed.is_current(n) && bed.progress(n) == LoadProgress::Loaded));
    assert_eq!(bed.state.progress(ip(1), Some(81)), LoadProgress::Absent);
    assert!(bed.state.is_held_back("l0") && !bed.state.is_held_back("l1"));
}

#[test]
fn the_node_hears_of_generated_resources_only_in_reports() {
    let mut bed = using_one(Form::Catalogue);
    bed.disconnect();
    bed.publish();
    bed.load(2);
    let report = bed.requests[0].report.clone().unwrap();
    assert_eq!(report.generator, GENERATOR);
    assert_eq!(report.services, ["0", "1"]);
    assert_eq!(report.listeners, ["l1"]);
    let others = bed.requests.iter().filter(|one| one.type_url != CATALOGUE);
    let names = others.flat_map(|one| one.initial_versions.keys().chain(&one.subscribe));
    assert_eq!(
        names.map(String::as_str).collect::<BTreeSet<_>>(),
        [CA, NO_LISTENER, PASSTHROUGH].into()
    );
    assert!(bed.answers().is_empty(), "a page is sent again");
}

#[test]
fn only_a_change_of_what_is_loaded_waits_for_envoy() {
    let mut bed = using_one(Form::Catalogue);
    bed.backlog = Some(Vec::new());
    bed.edit(2, |service| service.endpoints = 1);
    assert!(bed.is_answered());
    bed.policy = 1;
    bed.publish();
    assert!(!bed.is_answered());
    for response in bed.backlog.take().unwrap() {
        bed.deliver(response);
    }
    bed.settle();
    assert!(bed.is_answered() && bed.is_current(1));
}

#[test]
fn a_move_between_the_forms_sends_envoy_no_service_again() {
    let mut bed = using_one(Form::OldNode);
    for form in [Form::Catalogue, Form::Marks, Form::Catalogue, Form::OldNode] {
        bed.set_form(form);
        bed.publish();
        assert_eq!(bed.state.has_catalogue(), form == Form::Catalogue);
        assert_eq!(std::mem::take(&mut bed.updates), [PASSTHROUGH]);
        assert_eq!(bed.state.counts(), (4, 1));
        bed.edit(1, |service| service.endpoints += 1);
        assert!(bed.is_current(1));
    }
}

#[test]
fn what_was_loaded_without_a_use_stays_when_the_catalogue_comes() {
    let count = 3 * MAX_PER_STEP as u8;
    let mut bed = Bed::new(Form::Unmarked, count);
    bed.set_form(Form::Catalogue);
    bed.publish();
    bed.updates.clear();
    bed.reload();
    assert!(bed.updates.is_empty());
    assert!((0..count).all(|n| bed.is_current(n)));
}

#[test]
fn the_result_of_a_node_with_another_generator_wins() {
    let mut bed = Bed::new(Form::OtherGenerator, 3);
    bed.state.announce(ip(1));
    bed.publish();
    assert_eq!(bed.progress(1), LoadProgress::Pending);
    bed.load(1);
    assert_eq!(bed.updates, ["c0", "c1", "l1"]);
    bed.disconnect();
    bed.load(2);
    assert_eq!(bed.progress(2), LoadProgress::Loaded);
    assert!(bed.is_current(1) && !bed.is_current(2));
    bed.publish();
    assert!(bed.is_current(2));
}

#[test]
fn generated_clusters_serve_a_listener_of_the_node_until_its_own_arrive() {
    let mut bed = Bed::new(Form::OtherGenerator, 3);
    bed.load(1);
    bed.publish_listeners();
    assert!(!bed.state.listeners.is_local("l1") && bed.state.clusters.is_local("c1"));
    bed.publish();
    assert!(bed.is_current(1));
}

#[test]
fn a_bad_patch_is_nacked_and_services_get_the_last_manifest_that_worked() {
    let mut bed = using_one(Form::Catalogue);
    for policy in [BAD_PATCH, BAD_PATCH + 1] {
        bed.policy = policy;
        bed.publish();
        assert!(
            bed.answers()
                .concat()
                .starts_with("manifest: cannot generate the outbound 241.0.0.1:80")
        );
    }
    bed.edit(2, |service| service.endpoints = 1);
    assert_eq!(bed.answers(), [""]);
    bed.crash_envoy();
    bed.load(2);
    bed.policy = 0;
    assert!(bed.is_current(1) && bed.is_current(2));
    bed.policy = 1;
    bed.publish();
    assert_eq!(bed.answers(), [""]);
    assert!(bed.is_current(1) && bed.is_current(2));
}

#[test]
fn bad_manifests_that_were_never_tried_do_not_displace_a_good_one() {
    let mut bed = Bed::new(Form::Catalogue, 2);
    for policy in [BAD_PATCH, BAD_PATCH + 1] {
        bed.policy = policy;
        bed.publish();
    }
    bed.load(1);
    assert_eq!(bed.progress(1), LoadProgress::Loaded);
}

#[test]
fn a_rejected_listener_keeps_its_clusters_and_is_reported_through_the_manifest() {
    let mut bed = using_one(Form::Catalogue);
    bed.edit(1, |service| {
        service.is_invalid = true;
        service.mirror = 2;
    });
    assert_eq!(
        bed.answers(),
        ["", "manifest: Error adding/updating listener(s) l1: bad"]
    );
    bed.edit(1, |service| service.is_invalid = false);
    assert_eq!(bed.answers(), ["", ""]);
    assert!(bed.is_current(1) && !bed.envoy.of(CLUSTER).contains_key("c0"));
}

#[test]
fn a_rejected_listener_of_the_node_keeps_the_clusters_that_the_node_removes() {
    let mut bed = using_one(Form::Catalogue);
    bed.edit(1, |service| service.is_left_to_node = true);
    bed.edit(1, |service| {
        service.is_invalid = true;
        service.mirror = 2;
    });
    assert!(bed.is_answered() && bed.envoy.of(CLUSTER).contains_key("c0"));
    bed.edit(1, |service| service.is_invalid = false);
    assert!(bed.is_current(1) && !bed.envoy.of(CLUSTER).contains_key("c0"));
}

#[test]
fn a_service_of_the_node_stays_if_the_first_catalogue_fails() {
    for form in [Form::Marks, Form::Unmarked] {
        let mut bed = Bed::new(form, 2);
        bed.load(1);
        bed.policy = BAD_PATCH;
        bed.set_form(Form::Catalogue);
        bed.publish();
        bed.crash_envoy();
        bed.policy = 0;
        bed.set_form(form);
        assert!(bed.is_current(1), "{form:?}");
    }
}

#[test]
fn cluster_ips_stay_held_while_the_passthrough_listener_is_renamed() {
    let mut bed = Bed::new(Form::Catalogue, 0);
    bed.edit(1, |service| service.is_cluster_ip = true);
    bed.updates.clear();
    bed.policy = RENAMING;
    bed.publish();
    assert_eq!(bed.updates, ["renamed"]);
    assert!(bed.state.listeners.is_local("renamed"));
}

#[test]
fn a_panic_of_the_generator_affects_only_its_address() {
    let mut bed = using_one(Form::Catalogue);
    bed.edit(1, |service| service.panics = true);
    bed.edit(2, |service| service.panics = true);
    bed.load(2);
    bed.load(3);
    assert!(bed.answers().concat().contains("panicked"));
    assert_eq!(
        [1, 2].map(|n| bed.progress(n)),
        [LoadProgress::Loaded, LoadProgress::Rejected]
    );
    // All of them share this cluster.
    bed.edit(0, |service| service.endpoints = 1);
    assert!(bed.is_current(3));
    bed.edit(2, |service| service.panics = false);
    assert!(bed.is_current(2));
}

#[test]
fn a_new_address_gets_a_chain_that_holds_it_or_is_loaded_at_once() {
    let mut bed = Bed::new(Form::Catalogue, 0);
    bed.edit(1, |service| service.is_cluster_ip = true);
    bed.edit(UNHELD, |_| {});
    bed.reload();
    bed.publish();
    assert_eq!(bed.updates, [PASSTHROUGH, "c255", "l255"]);
}

#[test]
fn a_damaged_page_changes_nothing_and_is_requested_on_a_new_stream() {
    let mut bed = using_one(Form::Catalogue);
    let name = Table::Addresses.page_of("1");
    let damaged = Resource {
        name: name.clone(),
        version: "1".to_owned(),
        resource: Some(Any {
            type_url: CATALOGUE.to_owned(),
            value: "\n\x03bad".into(),
        }),
    };
    bed.state.on_response(Response {
        type_url: CATALOGUE.to_owned(),
        nonce: "damaged".to_owned(),
        resources: vec![damaged],
        ..Response::default()
    });
    bed.settle();
    assert!(bed.requests.is_empty() && bed.state.take_catalogue_error().is_some());
    bed.disconnect();
    bed.publish();
    let claim = bed
        .requests
        .iter()
        .find_map(|one| one.initial_versions.get(&name));
    assert_eq!(claim.unwrap(), UNKNOWN_VERSION);
    assert_eq!(bed.answers(), [""]);
    assert!(bed.updates.is_empty());
}

#[test]
fn names_outlast_their_catalogue_until_the_document_has_them() {
    let mut bed = Bed::new(Form::Catalogue, 2);
    let addresses = [ip(1), "::ffff:241.0.0.1".parse().unwrap()];
    assert_eq!(bed.state.names().unwrap().resolve("s1.mesh"), addresses);
    bed.set_form(Form::Marks);
    bed.publish();
    let mut former = FormerNames::default();
    former.update(bed.state.take_former_names(), Duration::ZERO);
    assert_eq!(former.resolve("s1.mesh"), addresses);
    former.update(None, Duration::from_secs(60));
    assert!(former.resolve("s1.mesh").is_empty() && bed.state.names().is_none());
}

#[derive(Clone, Debug)]
enum Change {
    Put(u8, Destination),
    Delete(u8),
    Use(u8),
    Policy(u8),
    Form(Form),
    Reload,
    EnvoyCrashes,
}

fn change() -> impl Strategy<Value = Change> {
    let service = (
        0..u32::from(SERVICES),
        0..3_u32,
        prop::bool::weighted(0.3),
        any::<bool>(),
    )
        .prop_map(
            |(mirror, endpoints, is_left_to_node, is_cluster_ip)| Destination {
                mirror,
                endpoints,
                is_left_to_node,
                is_cluster_ip,
                ..Destination::default()
            },
        );
    let forms = vec![
        Form::OtherGenerator,
        Form::Marks,
        Form::Unmarked,
        Form::OldNode,
    ];
    prop_oneof![
        6 => (0..SERVICES, service).prop_map(|(n, service)| Change::Put(n, service)),
        2 => (0..SERVICES).prop_map(Change::Delete),
        4 => (0..SERVICES).prop_map(Change::Use),
        2 => (0..3_u8).prop_map(Change::Policy),
        3 => Just(Change::Form(Form::Catalogue)),
        3 => prop::sample::select(forms).prop_map(Change::Form),
        1 => Just(Change::Reload),
        1 => Just(Change::EnvoyCrashes),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..crate::seeded() })]

    #[test]
    fn envoy_ends_with_what_the_node_would_generate(
        changes in prop::collection::vec((change(), 0..2 * PHASES), 0..30),
    ) {
        let mut bed = Bed::new(Form::Catalogue, SERVICES);
        // A change may overtake the one before it.
        for (change, phases) in changes {
            match change {
                Change::Put(n, service) => drop(bed.services.insert(n, service)),
                Change::Delete(n) => bed.delete(n),
                Change::Use(n) => bed.load(n),
                Change::Policy(policy) => bed.policy = policy,
                Change::Form(form) => bed.set_form(form),
                Change::Reload => bed.reload(),
                Change::EnvoyCrashes => bed.crash_envoy(),
            }
            if phases < PHASES {
                bed.publish_until(phases);
            } else {
                bed.publish();
            }
        }
        // The second round follows the report of the first.
        bed.publish();
        bed.publish();
        prop_assert!(bed.is_answered() && bed.answers().concat().is_empty());
        for n in 0..SERVICES {
            let is_loaded = bed.envoy.of(LISTENER).contains_key(&format!("l{n}"));
            if !bed.services.contains_key(&n) {
                let has_cluster = bed.envoy.of(CLUSTER).contains_key(&format!("c{n}"));
                prop_assert!(!is_loaded && !has_cluster, "service {n} is left over");
            } else if is_loaded || bed.state.in_use.contains(&ip(n)) {
                prop_assert!(bed.is_current(n), "service {n} is missing or old");
            }
        }
        bed.disconnect();
        for n in bed.services.clone().into_keys() {
            bed.load(n);
            prop_assert!(bed.envoy.of(LISTENER).contains_key(&format!("l{n}")), "{n}");
        }
    }
}
