//! What is saved for an outage, and when.

use super::*;

const INBOUND: Service = Service {
    is_marked: false,
    ..PLAIN
};

fn reboot_in_outage(bed: &mut Simulation) {
    bed.play([Event::ControlPlaneDies]);
    bed.state = RelayState::new(BTreeSet::new(), bed.state.last_good());
    bed.envoy = Envoy::default();
    bed.envoy.connect();
    bed.play([Event::Settle]);
}

#[test]
fn a_rejected_listener_is_saved_as_envoy_has_it_and_holds_back_no_other() {
    let invalid = Service {
        is_invalid: true,
        ..INBOUND
    };
    let mut bed = mesh(&[INBOUND, INBOUND]);
    for event in [
        Event::Put(0, invalid),
        Event::Put(0, invalid),
        Event::Reload,
        Event::Put(2, invalid),
        Event::Put(1, INBOUND),
    ] {
        bed.play([event, Event::Settle]);
        assert_eq!(bed.state.take_unsaved(), Unsaved::Policies);
    }
    let served = bed.envoy.of(LISTENER).clone();
    reboot_in_outage(&mut bed);
    assert!(bed.envoy.has_accepted_listeners);
    assert_eq!(*bed.envoy.of(LISTENER), served);
}

#[test]
fn a_listener_whose_modules_do_not_compile_is_saved_in_place_of_its_predecessor() {
    let saved_after_rejection = |code: Option<i32>| {
        let mut bed = mesh(&[INBOUND]);
        bed.envoy.rejection_code = code;
        let invalid = Service {
            is_invalid: true,
            ..INBOUND
        };
        bed.play([Event::Put(0, invalid), Event::Settle]);
        let saved = bed.state.listeners.last_good().unwrap().resources;
        let body = saved[0].resource.clone().unwrap().value;
        Listener::decode(body).unwrap().is_invalid
    };
    assert!(saved_after_rejection(Some(Status::APPLIED_BY_ENVOY)));
    assert!(!saved_after_rejection(None));
}

#[test]
fn a_configuration_is_stale_and_not_saved_until_a_node_confirms_it_without_any_change() {
    let mut bed = mesh(&[INBOUND]);
    reboot_in_outage(&mut bed);
    bed.play([Event::EnvoyCrashes, Event::Settle]);
    assert!(bed.state.is_stale());
    assert_eq!(bed.state.take_unsaved(), Unsaved::Nothing);
    bed.play([Event::ControlPlaneReturns, Event::Settle]);
    assert!(!bed.state.is_stale());
    assert_eq!(bed.state.take_unsaved(), Unsaved::Policies);
}

#[test]
fn instances_are_urgent_only_in_an_outage_and_nothing_is_saved_after_a_rejection() {
    let mut bed = mesh(&[INBOUND]);
    bed.state.take_unsaved();
    bed.play([Event::Put(0, INBOUND), Event::Respond(ENDPOINTS)]);
    bed.play((0..4).map(Event::Deliver));
    assert!(bed.state.has_unsaved(Unsaved::Instances));
    assert!(!bed.state.has_unsaved(Unsaved::Policies));
    bed.play([Event::ControlPlaneDies]);
    assert!(bed.state.has_unsaved(Unsaved::Policies));

    bed.state.on_rejected();
    assert_eq!(bed.state.take_unsaved(), Unsaved::Rejection);
    bed.state.note_unsaved(Unsaved::Policies);
    assert_eq!(bed.state.take_unsaved(), Unsaved::Nothing);
}
