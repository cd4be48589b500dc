//! The resources of one type: what the control plane has sent, what Envoy has of it, and what is
//! owed to either.

use crate::first_use::wire::{
    Any, CLUSTER, Cluster, LISTENER, Request, Resource, Response, Status,
};
use bytes::Bytes;
use ikada_first_use::{Needs, mark, unmark};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    net::SocketAddr,
    sync::Arc,
};

pub type Name = Arc<str>;

/// No resource has this version, so the control plane sends or removes one that is claimed with it.
const UNKNOWN_VERSION: &str = "unknown";

/// A resource of the control plane.
pub struct Held {
    version: Box<str>,
    /// It lacks the mark.
    body: Box<[u8]>,
    pub needs: Option<Box<Needs>>,
    /// A listener that loses its mark keeps these, because connections are held until Envoy has it.
    pub addresses: Box<[SocketAddr]>,
    /// The name of a cluster's assignment.
    pub endpoints: Option<Name>,
    pub is_health_checked: bool,
}

impl Held {
    fn new(
        type_url: &str,
        name: &Name,
        version: String,
        marked: &[u8],
        previous: Option<Held>,
    ) -> Held {
        let unmarked = if matches!(type_url, CLUSTER | LISTENER) {
            unmark(marked)
        } else {
            None
        };
        let (body, needs) = unmarked.map_or((marked, None), |(body, needs)| (body, Some(needs)));
        let parse = |text: &String| {
            text.parse().ok().map(|address: SocketAddr| {
                SocketAddr::new(address.ip().to_canonical(), address.port())
            })
        };
        let addresses: Option<Box<[SocketAddr]>> = needs
            .as_ref()
            .and_then(|needs| needs.addresses.iter().map(parse).collect());
        // Nothing could ever load a listener whose addresses are not known.
        let needs = needs.filter(|_| {
            type_url == CLUSTER
                || addresses
                    .as_ref()
                    .is_some_and(|addresses| !addresses.is_empty())
        });
        let cluster = if type_url == CLUSTER {
            Cluster::decode(body).unwrap_or_default()
        } else {
            Cluster::default()
        };
        Held {
            version: version.into(),
            body: body.into(),
            // A clone has no spare capacity.
            needs: needs.as_ref().map(|needs| Box::new(needs.clone())),
            addresses: addresses
                .or(previous.map(|previous| previous.addresses))
                .unwrap_or_default(),
            endpoints: cluster.eds.map(|eds| {
                if eds.service_name.is_empty() {
                    name.clone()
                } else {
                    eds.service_name.into()
                }
            }),
            is_health_checked: !cluster.health_checks.is_empty(),
        }
    }

    pub fn clusters(&self) -> &[String] {
        self.needs.as_ref().map_or(&[][..], |needs| &needs.clusters)
    }

    pub fn secrets(&self) -> &[String] {
        self.needs.as_ref().map_or(&[][..], |needs| &needs.secrets)
    }
}

/// What has become of the last version or removal that Envoy was sent.
#[derive(Clone, PartialEq)]
pub enum Outcome {
    /// The response with this nonce is not answered.
    Sent(u64),
    Accepted,
    Rejected(Arc<Status>),
    /// Envoy has rejected the response for another resource, and may or may not have applied this
    /// one.
    Doubtful,
    /// Envoy has rejected the response without saying for which resource, so this one is sent
    /// alone.
    Suspect,
}

pub struct Slot {
    pub outcome: Outcome,
    /// Envoy has some version.
    pub is_active: bool,
}

/// Envoy's subscription.
#[derive(Default)]
pub struct Downstream {
    is_wildcard: bool,
    pub subscribed: BTreeSet<Name>,
    /// All that Envoy may have.
    slots: BTreeMap<Name, Slot>,
    /// These are to be sent, or removed if they are not held.
    pub due: BTreeSet<Name>,
    unanswered: BTreeMap<u64, Vec<Name>>,
    nonces: u64,
    /// Envoy waits for the first response of a wildcard, even if that is empty.
    awaits_first: bool,
    /// A new Envoy counts as ready once it has ACKed listeners. Until then it must get no set that
    /// is valid only because it is not complete.
    needs_whole_sets: bool,
}

impl Downstream {
    pub fn slot(&self, name: &str) -> Option<&Slot> {
        self.slots.get(name)
    }

    pub fn is_quiet(&self) -> bool {
        self.due.is_empty() && self.unanswered.is_empty()
    }

    fn is_pending(&self, name: &str) -> bool {
        self.due.contains(name)
            || self
                .slot(name)
                .is_some_and(|slot| matches!(slot.outcome, Outcome::Sent(_)))
    }
}

/// The subscription at the control plane.
#[derive(Default)]
pub struct Upstream {
    subscribed: BTreeSet<Name>,
    /// The nonce of the last response, and the names in all responses since the last answer.
    unanswered: Option<(String, BTreeSet<Name>)>,
    /// Envoy has rejected these after their response was ACKed.
    rejected_late: BTreeSet<Name>,
    /// The last response with each of these was NACKed for it.
    nacked: BTreeSet<Name>,
}

#[derive(Default)]
pub struct Resources {
    pub type_url: String,
    pub held: BTreeMap<Name, Held>,
    /// The control plane has responded.
    pub is_complete: bool,
    system_version: String,
    control_plane: Vec<u8>,
    /// Of clusters and listeners, the marked ones to load. Of other types, those to hold although
    /// Envoy has not subscribed to them.
    pub needed: BTreeSet<Name>,
    /// The subscription to these may have to change.
    touched: BTreeSet<Name>,
    pub envoy: Option<Downstream>,
    pub upstream: Option<Upstream>,
}

/// Whether an error message has a name, and not as a part of a longer one.
fn blames(message: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
    let is_whole = |at: usize| {
        !message[..at].ends_with(is_word)
            && !message[at + name.len()..]
                .trim_start_matches('.')
                .starts_with(is_word)
    };
    message.match_indices(name).any(|(at, _)| is_whole(at))
}

impl Resources {
    pub fn new(type_url: &str) -> Resources {
        Resources {
            type_url: type_url.to_owned(),
            ..Default::default()
        }
    }

    fn has_marks(&self) -> bool {
        matches!(&*self.type_url, CLUSTER | LISTENER)
    }

    /// Whether Envoy is to have this resource, if it subscribes to all.
    pub fn is_wanted(&self, name: &str) -> bool {
        let has_it = self
            .envoy
            .as_ref()
            .is_some_and(|envoy| envoy.slots.contains_key(name) || envoy.due.contains(name));
        has_it
            || self
                .held
                .get(name)
                .is_some_and(|held| held.needs.is_none() || self.needed.contains(name))
    }

    /// Whether Envoy has answered for the newest version.
    pub fn is_answered(&self, name: &str) -> bool {
        self.envoy
            .as_ref()
            .is_some_and(|envoy| envoy.slots.contains_key(name) && !envoy.is_pending(name))
    }

    /// The marked resources that Envoy has.
    pub fn loaded(&self) -> impl Iterator<Item = &Name> {
        let active = self
            .envoy
            .iter()
            .flat_map(|envoy| &envoy.slots)
            .filter(|(_, slot)| slot.is_active)
            .map(|(name, _)| name);
        active.filter(|name| {
            self.held
                .get(*name)
                .is_some_and(|held| held.needs.is_some())
        })
    }

    /// Queues the current version or the removal of a resource, if it affects Envoy.
    fn offer(&mut self, name: &Name) {
        let is_wanted = self.is_wanted(name);
        if let Some(envoy) = self
            .envoy
            .as_mut()
            .filter(|envoy| (envoy.is_wildcard && is_wanted) || envoy.subscribed.contains(name))
        {
            envoy.due.insert(name.clone());
        }
    }

    pub fn repeat(&mut self, name: &Name) {
        if self.held.contains_key(name) {
            self.offer(name);
        }
    }

    pub fn need(&mut self, name: Name) {
        if !self.needed.insert(name.clone()) {
            return;
        }
        if !self.has_marks() {
            self.touched.insert(name);
        } else if self
            .envoy
            .as_ref()
            .is_some_and(|envoy| envoy.slot(&name).is_none())
        {
            self.repeat(&name);
        }
    }

    pub fn set_needed(&mut self, names: BTreeSet<Name>) {
        if !self.has_marks() {
            self.touched.extend(self.needed.difference(&names).cloned());
        }
        self.needed.retain(|name| names.contains(name));
        names.into_iter().for_each(|name| self.need(name));
    }

    pub fn on_request(&mut self, request: Request) {
        let is_first = self.envoy.is_none();
        let is_wildcard = self.has_marks() || request.subscribe.iter().any(|name| name == "*");
        let envoy = self.envoy.get_or_insert_default();
        let mut asked: Vec<Name> = request
            .subscribe
            .iter()
            .filter(|name| *name != "*")
            .map(|name| name.as_str().into())
            .collect();
        for name in request.unsubscribe.into_iter().map(Name::from) {
            envoy.subscribed.remove(&name);
            envoy.slots.remove(&name);
            envoy.due.remove(&name);
            self.touched.insert(name);
        }
        envoy.subscribed.extend(asked.iter().cloned());
        self.touched.extend(asked.iter().cloned());
        if is_first {
            envoy.is_wildcard = is_wildcard;
            envoy.awaits_first = is_wildcard && request.initial_versions.is_empty();
            envoy.needs_whole_sets = envoy.awaits_first && self.type_url == LISTENER;
            for name in request
                .initial_versions
                .keys()
                .map(|name| Name::from(name.as_str()))
            {
                if is_wildcard && self.is_complete && !self.held.contains_key(&name) {
                    envoy.due.insert(name.clone());
                }
                envoy.slots.insert(
                    name,
                    Slot {
                        outcome: Outcome::Accepted,
                        is_active: true,
                    },
                );
            }
            if is_wildcard {
                asked.extend(self.held.keys().cloned());
            }
            asked.retain(|name| {
                request.initial_versions.get(&**name).map(String::as_str)
                    != self.held.get(name).map(|held| &*held.version)
            });
        }
        asked.iter().for_each(|name| self.repeat(name));
        if let Ok(nonce) = request.nonce.parse() {
            self.on_answer(nonce, request.error.map(Arc::new));
        }
    }

    /// Envoy may apply all, some or none of the valid resources of a response that it rejects. So
    /// those that it does not blame are sent again.
    fn on_answer(&mut self, nonce: u64, error: Option<Arc<Status>>) {
        let Some(envoy) = &mut self.envoy else { return };
        let Some(names) = envoy.unanswered.remove(&nonce) else {
            return;
        };
        envoy.needs_whole_sets &= error.is_some();
        let blamed: BTreeSet<&Name> = names
            .iter()
            .filter(|name| {
                error
                    .as_ref()
                    .is_some_and(|error| blames(&error.message, name))
            })
            .collect();
        let owed = self
            .upstream
            .as_ref()
            .and_then(|upstream| upstream.unanswered.as_ref())
            .map(|(_, names)| names);
        let is_owed = |name: &Name| owed.is_some_and(|owed| owed.contains(name));
        // One bad service must not take along those that were first used at the same time.
        let is_split = names.len() > 1 && !envoy.needs_whole_sets && !names.iter().all(is_owed);
        let mut rejected = Vec::new();
        for name in &names {
            let Some(slot) = envoy
                .slots
                .get_mut(name)
                .filter(|slot| slot.outcome == Outcome::Sent(nonce))
            else {
                continue;
            };
            slot.outcome = match &error {
                None => Outcome::Accepted,
                Some(_) if blamed.is_empty() && is_split => Outcome::Suspect,
                Some(error) if blamed.is_empty() || blamed.contains(name) => {
                    Outcome::Rejected(error.clone())
                }
                Some(_) => Outcome::Doubtful,
            };
            match slot.outcome {
                // What was removed and is held again is due.
                Outcome::Accepted if envoy.due.contains(name) => {}
                Outcome::Accepted if !self.held.contains_key(name) => {
                    drop(envoy.slots.remove(name))
                }
                Outcome::Accepted => slot.is_active = true,
                Outcome::Rejected(_) => rejected.push(name.clone()),
                _ if envoy.needs_whole_sets => slot.is_active = true,
                _ => drop(envoy.due.insert(name.clone())),
            }
        }
        // Two invalid resources of a whole set would otherwise request each other in turn, without
        // end.
        let is_nack_due = rejected.iter().any(is_owed);
        rejected.retain(|name| !is_owed(name));
        if let Some(upstream) = &mut self.upstream {
            upstream.rejected_late.extend(
                rejected
                    .into_iter()
                    .filter(|name| !is_nack_due || !upstream.nacked.contains(name)),
            );
        }
    }

    pub fn on_response(&mut self, response: Response) {
        self.is_complete = true;
        self.system_version = response.system_version;
        self.control_plane = response.control_plane;
        let mut names = Vec::new();
        for name in response.removed {
            self.held.remove(&*name);
            names.push(Name::from(name));
        }
        for Resource {
            name,
            version,
            resource,
        } in response.resources
        {
            let Some(Any { value, .. }) = resource else {
                continue;
            };
            let (name, previous) = self
                .held
                .remove_entry(&*name)
                .map_or_else(|| (name.into(), None), |(name, held)| (name, Some(held)));
            self.held.insert(
                name.clone(),
                Held::new(&self.type_url, &name, version, &value, previous),
            );
            names.push(name);
        }
        names.iter().for_each(|name| self.offer(name));
        if let Some(upstream) = &mut self.upstream {
            // A response may have crossed the request that unsubscribes.
            if self.envoy.as_ref().is_none_or(|envoy| !envoy.is_wildcard) {
                self.touched.extend(
                    names
                        .iter()
                        .filter(|name| !upstream.subscribed.contains(*name))
                        .cloned(),
                );
            }
            let (nonce, owed) = upstream.unanswered.get_or_insert_default();
            *nonce = response.nonce;
            owed.extend(names);
        }
    }

    /// The names that are due and ready.
    pub fn due(&self, is_ready: impl Fn(&str) -> bool) -> Vec<Name> {
        self.envoy
            .iter()
            .flat_map(|envoy| &envoy.due)
            .filter(|name| is_ready(name))
            .cloned()
            .collect()
    }

    fn response(&self, names: &[Name], nonce: String, body: impl Fn(&Held) -> Bytes) -> Response {
        let resource = |(name, held): (&Name, &Held)| Resource {
            name: name.to_string(),
            version: held.version.to_string(),
            resource: Some(Any {
                type_url: self.type_url.clone(),
                value: body(held),
            }),
        };
        Response {
            type_url: self.type_url.clone(),
            system_version: self.system_version.clone(),
            control_plane: self.control_plane.clone(),
            resources: names
                .iter()
                .filter_map(|name| self.held.get_key_value(name))
                .map(resource)
                .collect(),
            removed: names
                .iter()
                .filter(|name| !self.held.contains_key(*name))
                .map(|name| name.to_string())
                .collect(),
            nonce,
        }
    }

    pub fn save(&self) -> Option<Response> {
        let marked = |held: &Held| {
            Bytes::from(
                held.needs
                    .as_ref()
                    .map_or_else(|| held.body.to_vec(), |needs| mark(&held.body, needs)),
            )
        };
        self.is_complete.then(|| {
            self.response(
                &self.held.keys().cloned().collect::<Vec<_>>(),
                String::new(),
                marked,
            )
        })
    }

    /// Sends Envoy these of the names that are due.
    pub fn send(&mut self, mut names: Vec<Name>, out: &mut Vec<Response>) {
        let Some(envoy) = &mut self.envoy else { return };
        let is_first = envoy.awaits_first && self.is_complete;
        if names.is_empty() && !is_first {
            return;
        }
        if envoy.needs_whole_sets {
            if names.len() < envoy.due.len() || !envoy.unanswered.is_empty() {
                return;
            }
            names.extend(
                envoy
                    .slots
                    .keys()
                    .filter(|name| !envoy.due.contains(*name))
                    .cloned(),
            );
        }
        envoy.awaits_first = false;
        let (alone, together): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| {
            envoy
                .slot(name)
                .is_some_and(|slot| slot.outcome == Outcome::Suspect)
        });
        // A removal comes first, because a new listener may need the address of the removed one.
        let (removals, alone): (Vec<_>, Vec<_>) = alone
            .into_iter()
            .partition(|name| !self.held.contains_key(name));
        let together = (is_first || !together.is_empty()).then_some(together);
        for names in removals
            .into_iter()
            .map(|name| vec![name])
            .chain(together)
            .chain(alone.into_iter().map(|name| vec![name]))
        {
            let Some(envoy) = &mut self.envoy else { return };
            envoy.nonces += 1;
            let nonce = envoy.nonces;
            for name in &names {
                let is_active = self.held.contains_key(name)
                    && envoy.slot(name).is_some_and(|slot| slot.is_active);
                envoy.slots.insert(
                    name.clone(),
                    Slot {
                        outcome: Outcome::Sent(nonce),
                        is_active,
                    },
                );
                envoy.due.remove(name);
            }
            envoy.unanswered.insert(nonce, names.clone());
            out.push(self.response(&names, nonce.to_string(), |held| {
                Bytes::copy_from_slice(&held.body)
            }));
        }
    }

    fn claim(&self, name: &Name) -> Option<(String, String)> {
        let (is_due, slot) = self.envoy.as_ref().map_or((false, None), |envoy| {
            (envoy.due.contains(name), envoy.slot(name))
        });
        let version = match self.held.get(name) {
            Some(held) if !is_due && slot.is_none_or(|slot| slot.outcome == Outcome::Accepted) => {
                &*held.version
            }
            None if slot.is_none() => return None,
            _ => UNKNOWN_VERSION,
        };
        Some((name.to_string(), version.to_owned()))
    }

    /// Drops what nobody wants any more, and returns the request that changes the subscription.
    /// `knows_feature` is `None` without a stream.
    pub fn subscribe(&mut self, knows_feature: Option<bool>) -> Option<Request> {
        let is_wildcard = self.envoy.as_ref().is_some_and(|envoy| envoy.is_wildcard);
        let mut request = Request::default();
        for name in take(&mut self.touched).into_iter().filter(|_| !is_wildcard) {
            let is_wanted = self.needed.contains(&name)
                || self
                    .envoy
                    .as_ref()
                    .is_some_and(|envoy| envoy.subscribed.contains(&name));
            if !is_wanted {
                self.held.remove(&name);
            }
            let Some(upstream) = &mut self.upstream else {
                continue;
            };
            if is_wanted && upstream.subscribed.insert(name.clone()) {
                request.subscribe.push(name.to_string());
            } else if !is_wanted && upstream.subscribed.remove(&name) {
                request.unsubscribe.push(name.to_string());
            }
        }
        let knows_feature = knows_feature?;
        let Some(upstream) = &mut self.upstream else {
            return self.open(is_wildcard);
        };
        // For another control plane, a name may end the wildcard.
        if knows_feature {
            let rejected = take(&mut upstream.rejected_late)
                .into_iter()
                .filter(|name| self.held.contains_key(name));
            request
                .subscribe
                .extend(rejected.map(|name| name.to_string()));
        }
        (request != Request::default()).then(|| Request {
            type_url: self.type_url.clone(),
            ..request
        })
    }

    fn open(&mut self, is_wildcard: bool) -> Option<Request> {
        let mut request = Request {
            type_url: self.type_url.clone(),
            ..Default::default()
        };
        let mut subscribed = BTreeSet::new();
        if is_wildcard {
            let names = self
                .held
                .keys()
                .chain(self.envoy.iter().flat_map(|envoy| envoy.slots.keys()));
            request.initial_versions = names.filter_map(|name| self.claim(name)).collect();
            request
                .subscribe
                .extend((!self.has_marks()).then(|| "*".to_owned()));
        } else {
            subscribed.extend(
                self.needed
                    .iter()
                    .chain(self.envoy.iter().flat_map(|envoy| &envoy.subscribed))
                    .cloned(),
            );
            if self.has_marks() || subscribed.is_empty() {
                return None;
            }
            request.initial_versions = subscribed
                .iter()
                .filter_map(|name| self.claim(name))
                .collect();
            request.subscribe = subscribed.iter().map(|name| name.to_string()).collect();
        }
        self.upstream = Some(Upstream {
            subscribed,
            ..Default::default()
        });
        Some(request)
    }

    /// Returns the ACK or NACK for the control plane, once Envoy has answered.
    pub fn answer(&mut self) -> Option<Request> {
        let envoy = self.envoy.as_ref();
        let is_settled = |names: &BTreeSet<Name>| {
            envoy.is_none_or(|envoy| {
                !envoy.awaits_first && !names.iter().any(|name| envoy.is_pending(name))
            })
        };
        let upstream = self.upstream.as_mut()?;
        let (nonce, names) = upstream
            .unanswered
            .take_if(|(_, names)| is_settled(names))?;
        let mut errors: Vec<&Arc<Status>> = Vec::new();
        for name in names {
            let Some(Slot {
                outcome: Outcome::Rejected(error),
                ..
            }) = envoy.and_then(|envoy| envoy.slot(&name))
            else {
                upstream.nacked.remove(&name);
                continue;
            };
            upstream.nacked.insert(name);
            if !errors.iter().any(|known| Arc::ptr_eq(known, error)) {
                errors.push(error);
            }
        }
        let message = errors
            .iter()
            .map(|error| error.message.as_str())
            .collect::<Vec<_>>()
            .join("\n");
        let error = errors.first().map(|first| Status {
            code: first.code,
            message,
        });
        Some(Request {
            type_url: self.type_url.clone(),
            nonce,
            error,
            ..Default::default()
        })
    }
}
