use super::{
    Blame, ListenerStage, ListenerStart, SavedListeners,
    build::{Extension, Node},
};
use crate::wire::{
    Any, LISTENER, ROUTES, Request, Resource, Response, Status, UNKNOWN_VERSION, WARMING_VERSION,
};
use ikada_envoy::json;
use ikada_listeners::Ids;
use prost::Message;
use serde_json::{Value, json};

const MANAGER: &str = "type.googleapis.com/envoy.extensions.filters.network.\
                       http_connection_manager.v3.HttpConnectionManager";

/// The version is also the nonce and a part of the routes. Another `timeout` retires the chain.
fn update(version: &str, timeout: &str) -> Response {
    let routes = json!({"validateClusters": false, "virtualHosts": [{"name": version}]});
    let manager = json!({"@type": MANAGER, "requestTimeout": timeout, "routeConfig": routes});
    let chain = json!({"filters": [{"name": "http", "typedConfig": manager}]});
    let listener = json!({"name": "web", "trafficDirection": "OUTBOUND", "filterChains": [chain]});
    let resource = Resource {
        name: "web".to_owned(),
        version: version.to_owned(),
        resource: Some(Any {
            type_url: LISTENER.to_owned(),
            value: json::from_value(LISTENER, &listener).unwrap().into(),
        }),
    };
    Response {
        type_url: LISTENER.to_owned(),
        nonce: version.to_owned(),
        resources: vec![resource],
        ..Response::default()
    }
}

fn request(type_url: &str, subscribe: &[&str]) -> Request {
    Request {
        type_url: type_url.to_owned(),
        subscribe: subscribe.iter().map(|name| (*name).to_owned()).collect(),
        ..Request::default()
    }
}

fn claim(version: &str) -> Request {
    Request {
        initial_versions: [("web".to_owned(), version.to_owned())].into(),
        ..request(LISTENER, &[])
    }
}

fn ack(response: &Response) -> Request {
    Request {
        nonce: response.nonce.clone(),
        ..request(&response.type_url, &[])
    }
}

fn nack(response: &Response) -> Request {
    let message = "invalid".to_owned();
    Request {
        error: Some(Status { code: 13, message }),
        ..ack(response)
    }
}

impl ListenerStage {
    /// Returns the requests for the relay.
    fn pass_on(&mut self, request: Request) -> Vec<Request> {
        let staged = self.on_request(request).into_iter();
        staged.map(|staged| staged.request).collect()
    }
}

#[track_caller]
fn only<T: std::fmt::Debug>(mut all: Vec<T>) -> T {
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

fn chains(response: &Response) -> Vec<Value> {
    let encoded = &response.resources[0].resource.as_ref().unwrap().value;
    let listener = json::to_value(LISTENER, encoded).unwrap();
    listener["filterChains"].as_array().unwrap().clone()
}

/// Subscribes to the routes of the current chain.
fn subscription(listeners: &Response) -> Request {
    let rds = &chains(listeners)[0]["filters"][1]["typedConfig"]["rds"];
    request(ROUTES, &[rds["routeConfigName"].as_str().unwrap()])
}

fn subscribed(first: Request) -> ListenerStage {
    let mut stage = ListenerStage::new(SavedListeners::default(), Ids::starting_at(0));
    only(stage.pass_on(first));
    stage
}

/// Plays an Envoy that accepts a new chain, and returns the listeners that it was sent.
fn deliver(stage: &mut ListenerStage, update: Response) -> Response {
    let listeners = only(stage.forward(vec![update.clone()]));
    assert_eq!(stage.pass_on(ack(&listeners)), [], "the routes are missing");
    assert_eq!(stage.pass_on(subscription(&listeners)), []);
    let routes = stage.forward(Vec::new());
    let answers = routes.iter().flat_map(|it| stage.pass_on(ack(it)));
    assert_eq!(Vec::from_iter(answers), [ack(&update)]);
    listeners
}

fn serving() -> (ListenerStage, Response) {
    let mut stage = subscribed(request(LISTENER, &[]));
    let listeners = deliver(&mut stage, update("1", "1s"));
    (stage, listeners)
}

#[test]
fn a_route_is_acked_when_envoy_has_it_and_leaves_the_chain_alone() {
    let (mut stage, first) = serving();
    let second = only(stage.forward(vec![update("2", "1s")]));
    assert_eq!(chains(&second), chains(&first));
    assert_eq!(stage.pass_on(ack(&second)), []);
    let routes = only(stage.forward(Vec::new()));
    assert_eq!(stage.pass_on(ack(&routes)), [ack(&update("2", "1s"))]);
}

#[test]
fn a_new_listener_whose_routes_are_rejected_is_removed_and_nacked() {
    let mut stage = subscribed(request(LISTENER, &[]));
    let listeners = only(stage.forward(vec![update("1", "1s")]));
    stage.pass_on(subscription(&listeners));
    stage.pass_on(ack(&listeners));
    let routes = only(stage.forward(Vec::new()));
    assert_eq!(stage.pass_on(nack(&routes)), []);
    let [removal, whole] = stage.forward(Vec::new()).try_into().unwrap();
    assert_eq!(removal.removed, ["web"]);
    assert_eq!(whole.resources, update("1", "1s").resources);
    assert_eq!(stage.pass_on(ack(&removal)), []);
    let answer = only(stage.on_request(nack(&whole)));
    assert_eq!(answer.blame, Blame::Named(["web".to_owned()].into()));
    assert_eq!(answer.request.error.unwrap().message, "web: invalid\n");
    assert_eq!(stage.start(), ListenerStart::Rejected);
}

#[test]
fn a_rejected_response_changes_no_routes_and_is_repeated_as_it_was() {
    let (mut stage, _) = serving();
    let rejected = only(stage.forward(vec![update("2", "2s")]));
    assert_eq!(stage.pass_on(nack(&rejected)), [nack(&update("2", "2s"))]);
    assert_eq!(stage.forward(Vec::new()), []);
    assert_eq!(
        deliver(&mut stage, update("2", "2s")).resources,
        rejected.resources
    );
}

#[test]
fn a_sweep_removes_the_trial_and_a_retired_chain_without_connections() {
    let (mut stage, _) = serving();
    assert_eq!(chains(&deliver(&mut stage, update("2", "2s"))).len(), 3);
    let retirement = stage.retired()[0].retirement;
    for (connections, left) in [(1, 2), (0, 1)] {
        stage.on_counted([(retirement, connections)].into());
        let swept = only(stage.forward(Vec::new()));
        assert_eq!(chains(&swept).len(), left);
        assert_eq!(stage.pass_on(ack(&swept)), []);
    }
    assert!(!stage.has_leftovers());
}

#[test]
fn the_next_program_continues_only_with_the_envoy_that_has_the_saved_listeners() {
    let (stage, first) = serving();
    for (claimed, is_kept) in [(claim("1"), true), (claim("0"), false)] {
        let saved = SavedListeners::decode(&stage.save().encode_to_vec()[..]).unwrap();
        let mut next = ListenerStage::new(saved, Ids::starting_at(1000));
        assert_eq!(next.pass_on(claimed.clone()), [claimed]);
        let second = only(next.forward(vec![update("2", "1s")]));
        assert_eq!(chains(&second).contains(&chains(&first)[0]), is_kept);
    }
}

#[test]
fn an_update_that_a_broken_stream_has_left_in_doubt_is_asked_for_again() {
    let (mut stage, _) = serving();
    only(stage.forward(vec![update("2", "2s")]));
    stage.on_envoy_closed();
    assert_eq!(stage.pass_on(claim("2")), [claim(UNKNOWN_VERSION)]);
}

#[test]
fn a_listener_without_its_first_routes_is_still_warming_in_the_next_program() {
    for has_ack_arrived in [false, true] {
        let mut stage = subscribed(request(LISTENER, &[]));
        let first = only(stage.forward(vec![update("1", "1s")]));
        if has_ack_arrived {
            stage.pass_on(ack(&first));
        }
        assert!(!stage.is_idle());
        let saved = SavedListeners::decode(&stage.save().encode_to_vec()[..]).unwrap();
        let mut next = ListenerStage::new(saved, Ids::starting_at(1000));
        assert_eq!(next.pass_on(claim("1")), [claim(WARMING_VERSION)]);
        let repeated = deliver(&mut next, update("1", "1s"));
        assert_eq!(repeated.resources, first.resources);
        assert!(next.is_idle());
        next.on_envoy_closed();
        assert_eq!(next.pass_on(claim("1")), [claim("1")]);
    }
}

#[test]
fn the_routes_of_a_gateway_pass() {
    let (mut stage, listeners) = serving();
    let mut both = subscription(&listeners);
    both.subscribe.push("edge".to_owned());
    assert_eq!(stage.pass_on(both), [request(ROUTES, &["edge"])]);
}

#[test]
fn an_inherited_listener_and_an_envoy_without_the_extensions_keep_kumas_form() {
    let extensions = vec![Extension::default()];
    let minimal = Request {
        node: Node {
            extensions,
            version: None,
        }
        .encode_to_vec()
        .into(),
        ..request(LISTENER, &[])
    };
    for first in [claim("1"), minimal] {
        let sent = only(subscribed(first).forward(vec![update("1", "1s")]));
        assert_eq!(sent.resources, update("1", "1s").resources);
    }
}

#[test]
fn only_a_message_of_envoy_is_searched_for_names() {
    let message = "web: its route to db is invalid";

    assert!(Blame::InMessage.includes("db", message));
    assert!(!Blame::InMessage.includes("we", message));
    assert!(!Blame::Named(["web".to_owned()].into()).includes("db", message));
}
