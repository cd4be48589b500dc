//! Serves the route configurations of layouts by delta RDS, and the filters of TCP inbounds by
//! ECDS. Each has a response of its own, so a NACK is about one listener.

use crate::wire::{Any, Request, Resource, Response, Status};
use ikada_listeners::{ROUTES_PREFIX, Routes};
use std::collections::{BTreeMap, BTreeSet};

struct Served {
    routes: Routes,
    listener: String,
    user: User,
}

/// What refers to some routes.
#[derive(Clone, Copy, PartialEq)]
enum User {
    AcceptedListener,
    UnansweredListener,
    DrainingChain,
}

/// Each field is a version.
#[derive(Default)]
struct Subscription {
    accepted: Option<String>,
    unanswered: Option<String>,
    rejected: Option<String>,
}

impl Subscription {
    fn has_answered(&self, version: &str) -> bool {
        let answered = [self.accepted.as_deref(), self.rejected.as_deref()];
        self.unanswered.is_none() && answered.contains(&Some(version))
    }
}

pub struct Rejection {
    pub listener: String,
    pub error: Status,
}

#[derive(Default)]
pub struct RouteServer {
    served: BTreeMap<String, Served>,
    by_listener: BTreeMap<String, Vec<String>>,
    subscriptions: BTreeMap<String, Subscription>,
    /// These may have to be sent.
    touched: BTreeSet<String>,
}

fn is_own(name: &str) -> bool {
    name.starts_with(ROUTES_PREFIX)
}

impl RouteServer {
    /// Replaces the routes of a listener with those of the layout that Envoy has ACKed.
    pub fn require(&mut self, listener: &str, all: Vec<Routes>) {
        for name in self.by_listener.remove(listener).unwrap_or_default() {
            self.served.remove(&name);
        }
        self.add(listener, all, User::AcceptedListener);
    }

    /// Also serves the chains that Envoy drains, for as long as it is subscribed to their routes.
    pub fn update(&mut self, listener: &str, mut all: Vec<Routes>) {
        all.retain(|routes| !self.served.contains_key(&routes.name));
        self.add(listener, all, User::DrainingChain);
    }

    pub fn is_subscribed(&self, routes: &Routes) -> bool {
        self.subscriptions.contains_key(&routes.name)
    }

    /// Also serves the new chains of a layout that Envoy has not ACKed.
    pub fn offer(&mut self, listener: &str, mut all: Vec<Routes>) {
        if let Some(names) = self.by_listener.get_mut(listener) {
            let is_offer = |name: &mut String| {
                let served = self.served.get(name);
                served.is_none_or(|it| it.user == User::UnansweredListener)
            };
            for name in Vec::from_iter(names.extract_if(.., is_offer)) {
                self.served.remove(&name);
            }
        }
        all.retain(|routes| !self.served.contains_key(&routes.name));
        self.add(listener, all, User::UnansweredListener);
    }

    fn add(&mut self, listener: &str, all: Vec<Routes>, user: User) {
        for routes in all {
            let name = routes.name.clone();
            if let Some(subscription) = self.subscriptions.get_mut(&name) {
                subscription.rejected = None;
                self.touched.insert(name.clone());
            }
            let names = self.by_listener.entry(listener.to_owned()).or_default();
            names.push(name.clone());
            let served = Served {
                routes,
                listener: listener.to_owned(),
                user,
            };
            self.served.insert(name, served);
        }
    }

    fn required(&self, listener: &str) -> impl Iterator<Item = (&Routes, Option<&Subscription>)> {
        let names = self.by_listener.get(listener).into_iter().flatten();
        names.filter_map(|name| {
            let served = self.served.get(name)?;
            let subscription = self.subscriptions.get(name);
            let is_required = match served.user {
                User::AcceptedListener => true,
                User::UnansweredListener => false,
                User::DrainingChain => subscription.is_some(),
            };
            is_required.then_some((&served.routes, subscription))
        })
    }

    /// Whether Envoy has answered for the newest version of all routes of a listener.
    pub fn is_answered(&self, listener: &str) -> bool {
        self.required(listener).all(|(routes, subscription)| {
            subscription.is_some_and(|it| it.has_answered(&routes.version))
        })
    }

    /// Whether a chain of the listener may serve with other routes than its newest.
    pub fn keeps_earlier_routes(&self, listener: &str) -> bool {
        let mut names = self.by_listener.get(listener).into_iter().flatten();
        names.any(|name| {
            let both = self.served.get(name).zip(self.subscriptions.get(name));
            both.is_some_and(|(served, subscription)| {
                let mut versions = subscription.accepted.iter().chain(&subscription.unanswered);
                versions.any(|version| *version != served.routes.version)
            })
        })
    }

    /// Whether Envoy has rejected the only routes that a chain of the listener was ever sent.
    pub fn has_chain_without_routes(&self, listener: &str) -> bool {
        let mut subscriptions = self.required(listener).filter_map(|(_, it)| it);
        subscriptions.any(|it| it.rejected.is_some() && it.accepted.is_none())
    }

    /// Takes from a request what concerns these routes. The rest is about those of a gateway or
    /// a patch.
    pub fn on_request(&mut self, request: &mut Request) -> Option<Rejection> {
        let rejection = self.on_answer(request);
        for name in request.unsubscribe.extract_if(.., |name| is_own(name)) {
            self.subscriptions.remove(&name);
        }
        for name in request.subscribe.extract_if(.., |name| is_own(name)) {
            let subscription = Subscription {
                accepted: request.initial_versions.remove(&name),
                ..Subscription::default()
            };
            self.subscriptions.insert(name.clone(), subscription);
            self.touched.insert(name);
        }
        request.initial_versions.retain(|name, _| !is_own(name));
        rejection
    }

    fn on_answer(&mut self, request: &mut Request) -> Option<Rejection> {
        let nonce = is_own(&request.nonce).then(|| std::mem::take(&mut request.nonce))?;
        let error = request.error.take();
        let (name, version) = nonce.split_once('/')?;
        let subscription = self.subscriptions.get_mut(name)?;
        let answered = subscription.unanswered.take_if(|sent| sent == version)?;
        self.touched.insert(name.to_owned());
        let Some(error) = error else {
            subscription.accepted = Some(answered);
            return None;
        };
        subscription.rejected = Some(answered);
        let served = self.served.get(name)?;
        let is_required = served.user == User::AcceptedListener;
        (is_required && served.routes.version == version).then(|| Rejection {
            listener: served.listener.clone(),
            error,
        })
    }

    pub fn send(&mut self, to_envoy: &mut Vec<Response>) {
        for name in std::mem::take(&mut self.touched) {
            let both = self
                .served
                .get(&name)
                .zip(self.subscriptions.get_mut(&name));
            let Some((Served { routes, .. }, subscription)) = both else {
                continue;
            };
            if subscription.unanswered.is_some() || subscription.has_answered(&routes.version) {
                continue;
            }
            subscription.unanswered = Some(routes.version.clone());
            to_envoy.push(Response {
                type_url: routes.type_url.to_owned(),
                nonce: format!("{name}/{}", routes.version),
                resources: vec![Resource {
                    name,
                    version: routes.version.clone(),
                    resource: Some(Any {
                        type_url: routes.type_url.to_owned(),
                        value: routes.body.clone(),
                    }),
                }],
                ..Response::default()
            });
        }
    }
}
