//! Holds back Envoy's ACK of the listener that has the OPA modules.
//!
//! Envoy only serves the modules, so its ACK does not mean that they decide. The session releases
//! the ACK when the evaluator has them, or makes it a NACK. `ikadactl apply --wait` relies on that.

use crate::{
    listeners::{Blame, StagedRequest},
    wire::{Any, LISTENER, Request, Response, Status},
};
use bytes::Bytes;
use ikada_model::kinds::mesh_opa::PATH;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};

/// The name of the listener ends with this in both of Kuma's naming schemes.
const NAME_SUFFIX: &str = "dynamicconfig";

/// A new version of the listener, or its removal.
struct Update {
    listener: String,
    document: Option<Bytes>,
}

/// An ACK that waits for the evaluator.
pub struct HeldAck {
    ack: Request,
    update: Update,
}

impl HeldAck {
    /// The JSON of the modules. It is `None` if the proxy no longer has any.
    pub fn document(&self) -> Option<Bytes> {
        self.update.document.clone()
    }

    /// The ACK, or a NACK that names the listener, as those of Envoy do.
    pub fn into_answer(self, error: Option<String>) -> StagedRequest {
        let listener = self.update.listener;
        let error = error.map(|error| Status {
            code: Status::APPLIED_BY_ENVOY,
            message: format!("{listener}: ikada-dp cannot use the OPA policy: {error}"),
        });
        StagedRequest {
            request: Request { error, ..self.ack },
            blame: Blame::Named([listener].into()),
        }
    }
}

/// It lasts as long as Envoy's stream.
#[derive(Default)]
pub struct ModuleAckGate {
    /// What Envoy has yet to answer, by nonce.
    sent: BTreeMap<String, Update>,
    held: VecDeque<HeldAck>,
    /// The evaluator has been given the modules of the first held ACK.
    is_applying: bool,
    /// The listener in the last update that had modules.
    listener: Option<String>,
}

impl ModuleAckGate {
    /// Notes the relay's responses to Envoy.
    pub fn on_responses(&mut self, responses: &[Response]) {
        for response in responses.iter().filter(|it| it.type_url == LISTENER) {
            if let Some(update) = self.update_in(response) {
                self.sent.insert(response.nonce.clone(), update);
            }
        }
    }

    fn update_in(&mut self, response: &Response) -> Option<Update> {
        let resources = || response.resources.iter();
        let mut dynamic = resources().filter(|it| it.name.ends_with(NAME_SUFFIX));
        let with_modules = dynamic.find_map(|resource| {
            Some(Update {
                document: Some(document_in(resource.resource.as_ref()?)?),
                listener: resource.name.clone(),
            })
        });
        if let Some(update) = with_modules {
            self.listener = Some(update.listener.clone());
            return Some(update);
        }
        let listener = self.listener.clone()?;
        let mut changed = resources().map(|it| &it.name).chain(&response.removed);
        changed.any(|name| *name == listener).then_some(Update {
            listener,
            document: None,
        })
    }

    /// Takes the ACKs of such updates from the requests for the relay.
    pub fn hold_back(&mut self, requests: &mut Vec<StagedRequest>) {
        for staged in std::mem::take(requests) {
            let request = &staged.request;
            let is_for_listeners = request.type_url == LISTENER;
            let update = is_for_listeners.then(|| self.sent.remove(&request.nonce));
            match update.flatten().filter(|_| request.error.is_none()) {
                Some(update) => self.held.push_back(HeldAck {
                    ack: staged.request,
                    update,
                }),
                None => requests.push(staged),
            }
        }
    }

    /// Returns the oldest held ACK, unless the evaluator has yet to answer for it.
    pub fn begin_next(&mut self) -> Option<&HeldAck> {
        if self.is_applying {
            return None;
        }
        self.is_applying = !self.held.is_empty();
        self.held.front()
    }

    /// Takes the ACK for which the evaluator has answered.
    pub fn finish(&mut self) -> Option<HeldAck> {
        if !std::mem::take(&mut self.is_applying) {
            return None;
        }
        self.held.pop_front()
    }
}

/// The body that a listener serves at the path of the modules.
fn document_in(listener: &Any) -> Option<Bytes> {
    let listener = Listener::decode(listener.value.clone()).ok()?;
    // An internal listener or one of an application may have a similar name.
    listener.address?.pipe?;
    let filter = listener.chains.first()?.filters.first()?;
    let manager = Manager::decode(filter.config.as_ref()?.value.clone()).ok()?;
    let hosts = manager.routes?.hosts.into_iter();
    let routes = hosts.flat_map(|host| host.routes);
    routes
        .filter(|route| route.matcher.as_ref().is_some_and(|it| it.path == PATH))
        .find_map(|route| Some(route.response?.body?.text))
}

#[derive(Message)]
struct Listener {
    #[prost(message, optional, tag = "2")]
    address: Option<crate::wire::Address>,
    #[prost(message, repeated, tag = "3")]
    chains: Vec<FilterChain>,
}

#[derive(Message)]
struct FilterChain {
    #[prost(message, repeated, tag = "3")]
    filters: Vec<Filter>,
}

#[derive(Message)]
struct Filter {
    #[prost(message, optional, tag = "4")]
    config: Option<Any>,
}

/// `HttpConnectionManager`.
#[derive(Message)]
struct Manager {
    #[prost(message, optional, tag = "4")]
    routes: Option<RouteConfiguration>,
}

#[derive(Message)]
struct RouteConfiguration {
    #[prost(message, repeated, tag = "2")]
    hosts: Vec<VirtualHost>,
}

#[derive(Message)]
struct VirtualHost {
    #[prost(message, repeated, tag = "3")]
    routes: Vec<Route>,
}

#[derive(Message)]
struct Route {
    #[prost(message, optional, tag = "1")]
    matcher: Option<RouteMatch>,
    #[prost(message, optional, tag = "7")]
    response: Option<DirectResponse>,
}

#[derive(Message)]
struct RouteMatch {
    #[prost(string, tag = "2")]
    path: String,
}

#[derive(Message)]
struct DirectResponse {
    #[prost(message, optional, tag = "2")]
    body: Option<DataSource>,
}

#[derive(Message)]
struct DataSource {
    #[prost(bytes = "bytes", tag = "3")]
    text: Bytes,
}
