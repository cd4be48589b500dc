//! The resources of one type: what the control plane has sent, what was generated here, and what
//! Envoy has of both.

mod last_good;
mod upstream;

use super::held::{Held, Local, Name};
use crate::{
    listeners::Blame,
    wire::{Any, CLUSTER, LISTENER, Request, Resource, Response, Status, WARMING_VERSION},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use upstream::Upstream;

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

impl Outcome {
    /// Whether Envoy uses that version. One with a broken OPA module has the other modules in
    /// force, so its predecessor must never come back after a restart.
    fn is_applied(&self) -> bool {
        match self {
            Outcome::Rejected(error) => error.code == Status::APPLIED_BY_ENVOY,
            other => *other == Outcome::Accepted,
        }
    }

    fn is_rejected_by_envoy(&self) -> bool {
        matches!(self, Outcome::Rejected(_)) && !self.is_applied()
    }
}

pub struct Slot {
    pub outcome: Outcome,
    /// Envoy has some version.
    pub is_active: bool,
    /// The version that the outcome is about. It is `None` for a removal.
    version: Option<Box<str>>,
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
    /// Envoy has rejected some response of this stream.
    has_nacked: bool,
}

impl Downstream {
    pub fn slot(&self, name: &str) -> Option<&Slot> {
        self.slots.get(name)
    }

    pub fn slot_names(&self) -> impl Iterator<Item = &Name> {
        self.slots.keys()
    }

    pub fn is_quiet(&self) -> bool {
        self.due.is_empty() && self.unanswered.is_empty()
    }

    /// Whether Envoy has this version, or is about to get it.
    fn has(&self, name: &str, version: &str) -> bool {
        self.slot(name).is_some_and(|slot| {
            let is_accepted = slot.outcome == Outcome::Accepted && slot.is_active;
            slot.version.as_deref() == Some(version)
                && (is_accepted || matches!(slot.outcome, Outcome::Sent(_)))
        })
    }

    fn is_pending(&self, name: &str) -> bool {
        self.due.contains(name)
            || self
                .slot(name)
                .is_some_and(|slot| matches!(slot.outcome, Outcome::Sent(_)))
    }
}

#[derive(Default)]
pub struct Resources {
    pub type_url: String,
    /// What the control plane has sent.
    pub held: BTreeMap<Name, Held>,
    /// Envoy gets these besides, and in place of those of the same name.
    local: Local,
    /// Envoy has these, and has not accepted what the control plane has sent in their place.
    superseded: BTreeMap<Name, Held>,
    /// Envoy is told that what is not held does not exist. It would otherwise wait 15 s for it.
    pub reports_missing: bool,
    /// The control plane has responded.
    pub is_complete: bool,
    system_version: String,
    control_plane: Vec<u8>,
    /// Of clusters and listeners, the marked ones to load. Of other types, those to hold although
    /// Envoy has not subscribed to them.
    pub needed: BTreeSet<Name>,
    is_limited_to_needed: bool,
    /// Envoy keeps what is removed for now, and the answers to the control plane do not wait.
    pub defers_removals: bool,
    /// Envoy is slow to load these for the first time, so nothing else waits for them.
    pub postponed: BTreeSet<Name>,
    /// The subscription to these may have to change.
    touched: BTreeSet<Name>,
    pub envoy: Option<Downstream>,
    pub upstream: Option<Upstream>,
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

    /// The resource that Envoy gets under this name.
    pub fn get(&self, name: &str) -> Option<&Held> {
        let local = self.local.get(name).map(Arc::as_ref);
        local.or_else(|| self.held.get(name))
    }

    /// All that Envoy can get.
    pub fn iter(&self) -> impl Iterator<Item = (&Name, &Held)> {
        let held = self.held.iter().filter(|(name, _)| !self.is_local(name));
        held.chain(self.local.iter().map(|(name, held)| (name, &**held)))
    }

    pub fn is_local(&self, name: &str) -> bool {
        self.local.contains_key(name)
    }

    /// Replaces what was generated here. A cluster or listener that only changes its source does
    /// not reach Envoy again.
    pub fn set_local(&mut self, local: Local) {
        let before = std::mem::replace(&mut self.local, local);
        let added = self.local.keys().filter(|name| !before.contains_key(*name));
        let names: Vec<Name> = before.keys().chain(added).cloned().collect();
        for name in names {
            let version = self.get(&name).map(|held| held.version.clone());
            let is_changed = before.get(&name).map(|held| &held.version) != version.as_ref();
            // Envoy unsubscribes from endpoints when their cluster has gone.
            if is_changed && (version.is_some() || self.has_marks()) {
                self.offer(&name);
            }
            if self.has_marks()
                && let Some(envoy) = &mut self.envoy
                && version.is_some_and(|version| envoy.has(&name, &version))
            {
                envoy.due.remove(&name);
            }
        }
        self.release_superseded();
    }

    /// The names for which Envoy has yet to answer.
    pub fn pending(&self) -> impl Iterator<Item = &Name> {
        let envoy = self.envoy.iter();
        envoy.flat_map(|envoy| envoy.due.iter().chain(envoy.unanswered.values().flatten()))
    }

    /// Whether a new Envoy has yet to ACK these resources.
    pub fn is_starting(&self) -> bool {
        self.envoy.as_ref().is_some_and(|it| it.needs_whole_sets)
    }

    /// Whether Envoy keeps the previous version of a resource that it has rejected.
    pub fn has_old_version(&self) -> bool {
        let mut slots = self.envoy.iter().flat_map(|envoy| envoy.slots.values());
        slots.any(|slot| slot.is_active && slot.outcome.is_rejected_by_envoy())
    }

    /// What Envoy has rejected of the resources that the control plane does not know.
    pub fn local_rejections(&self) -> impl Iterator<Item = (&Name, &Status)> {
        self.local
            .keys()
            .filter_map(|name| match &self.slot(name)?.outcome {
                Outcome::Rejected(error) if !self.held.contains_key(name) => Some((name, &**error)),
                _ => None,
            })
    }

    /// Sends those again, because the cause may have gone.
    pub fn retry_local_rejections(&mut self) {
        let names: Vec<Name> = self
            .local_rejections()
            .map(|(name, _)| name.clone())
            .collect();
        names.iter().for_each(|name| self.offer(name));
    }

    pub fn slot(&self, name: &str) -> Option<&Slot> {
        self.envoy.as_ref()?.slot(name)
    }

    /// Whether Envoy has some version.
    pub fn is_active(&self, name: &str) -> bool {
        self.slot(name).is_some_and(|slot| slot.is_active)
    }

    pub fn is_marked(&self, name: &str) -> bool {
        self.get(name).is_some_and(|held| held.needs.is_some())
    }

    /// Whether Envoy has accepted its first set of listeners.
    pub fn has_accepted_set(&self) -> bool {
        self.envoy.iter().any(|envoy| !envoy.needs_whole_sets)
    }

    /// Envoy uses this version, although it may not have answered for it.
    pub fn on_active(&mut self, name: &str, version: &str) {
        if let Some(envoy) = &mut self.envoy
            && let Some(slot) = envoy.slots.get_mut(name)
            && matches!(slot.outcome, Outcome::Sent(_))
            && slot.version.as_deref() == Some(version)
        {
            slot.outcome = Outcome::Accepted;
            slot.is_active = true;
        }
    }

    /// Whether Envoy is to have this resource, if it subscribes to all.
    pub fn is_wanted(&self, name: &str) -> bool {
        let has_it = self
            .envoy
            .as_ref()
            .is_some_and(|envoy| envoy.slots.contains_key(name) || envoy.due.contains(name));
        has_it
            || self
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
        active.filter(|name| self.is_marked(name))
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
        if self.reports_missing || self.get(name).is_some() {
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

    pub fn on_request(&mut self, request: Request, blame: &Blame) {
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
            for (name, version) in &request.initial_versions {
                let name = Name::from(name.as_str());
                let exists = self.held.contains_key(&name) || self.local.contains_key(&name);
                if is_wildcard && self.is_complete && !exists {
                    envoy.due.insert(name.clone());
                }
                envoy.slots.insert(
                    name,
                    Slot {
                        outcome: Outcome::Accepted,
                        is_active: version != WARMING_VERSION,
                        version: Some(version.as_str().into()),
                    },
                );
            }
            if is_wildcard {
                asked.extend(self.iter().map(|(name, _)| name.clone()));
            }
            asked.retain(|name| {
                self.get(name).is_none()
                    || request.initial_versions.get(&**name).map(String::as_str)
                        != self.get(name).map(|held| &*held.version)
            });
        }
        asked.iter().for_each(|name| self.repeat(name));
        if let Ok(nonce) = request.nonce.parse() {
            self.on_answer(nonce, request.error.map(Arc::new), blame);
        }
        self.release_superseded();
    }

    /// Envoy may apply all, some or none of the valid resources of a response that it rejects. So
    /// those that it does not blame are sent again.
    fn on_answer(&mut self, nonce: u64, error: Option<Arc<Status>>, blame: &Blame) {
        let Some(envoy) = &mut self.envoy else { return };
        let Some(names) = envoy.unanswered.remove(&nonce) else {
            return;
        };
        // Envoy serves listeners whose permissions could not be confirmed.
        let is_unconfirmed = matches!(blame, Blame::Named(names) if names.is_empty());
        envoy.has_nacked |= error.is_some();
        envoy.needs_whole_sets &= error.is_some() && !is_unconfirmed;
        let blamed: BTreeSet<&Name> = names
            .iter()
            .filter(|name| {
                error
                    .as_ref()
                    .is_some_and(|error| blame.includes(name, &error.message))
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
                Outcome::Accepted if envoy.due.contains(name) => {
                    slot.is_active |= slot.version.is_some();
                }
                Outcome::Accepted
                    if !self.held.contains_key(name) && !self.local.contains_key(name) =>
                {
                    drop(envoy.slots.remove(name))
                }
                Outcome::Accepted => slot.is_active = true,
                Outcome::Rejected(_) => {
                    slot.is_active |= is_unconfirmed && slot.version.is_some();
                    rejected.push(name.clone());
                }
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
            if let Some((name, previous)) = self.held.remove_entry(&*name) {
                self.supersede(&name, previous);
            }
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
                Held::new(&self.type_url, &name, version, &value, previous.as_ref()),
            );
            if let Some(previous) = previous {
                self.supersede(&name, previous);
            }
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

    fn response(&self, resources: Vec<Resource>) -> Response {
        Response {
            type_url: self.type_url.clone(),
            system_version: self.system_version.clone(),
            control_plane: self.control_plane.clone(),
            resources,
            ..Response::default()
        }
    }

    /// Returns what the control plane has sent.
    pub fn save(&self) -> Option<Response> {
        let resources = self
            .held
            .iter()
            .map(|(name, held)| held.marked(&self.type_url, name));
        self.is_complete.then(|| self.response(resources.collect()))
    }

    /// Sends Envoy new clusters without their health checks. The real ones stay due.
    pub fn send_stand_ins(&mut self, names: Vec<Name>, out: &mut Vec<Response>) {
        if names.is_empty() {
            return;
        }
        let stand_in = |name: &Name| Some(self.get(name)?.stand_in(name));
        let mut response = self.response(names.iter().filter_map(stand_in).collect());
        let Some(envoy) = &mut self.envoy else { return };
        envoy.nonces += 1;
        for resource in &response.resources {
            let slot = Slot {
                outcome: Outcome::Sent(envoy.nonces),
                is_active: false,
                version: Some(resource.version.as_str().into()),
            };
            envoy.slots.insert(resource.name.as_str().into(), slot);
        }
        envoy.unanswered.insert(envoy.nonces, names);
        response.nonce = envoy.nonces.to_string();
        out.push(response);
    }

    /// Sends Envoy these of the names that are due.
    pub fn send(&mut self, mut names: Vec<Name>, out: &mut Vec<Response>) {
        let Some(envoy) = &mut self.envoy else { return };
        let is_first = envoy.awaits_first && self.is_complete;
        if names.is_empty() && !is_first {
            return;
        }
        if envoy.needs_whole_sets {
            if names.len() + self.postponed.len() < envoy.due.len() || !envoy.unanswered.is_empty()
            {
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
        let (removals, alone): (Vec<_>, Vec<_>) =
            alone.into_iter().partition(|name| self.get(name).is_none());
        let together = (is_first || !together.is_empty()).then_some(together);
        for names in removals
            .into_iter()
            .map(|name| vec![name])
            .chain(together)
            .chain(alone.into_iter().map(|name| vec![name]))
        {
            let mut response = self.response(Vec::new());
            let Some(envoy) = &mut self.envoy else { return };
            envoy.nonces += 1;
            let nonce = envoy.nonces;
            for name in &names {
                let held = self
                    .local
                    .get(name)
                    .map(Arc::as_ref)
                    .or(self.held.get(name));
                match held {
                    Some(held) => response.resources.push(held.unmarked(&self.type_url, name)),
                    None => response.removed.push(name.to_string()),
                }
                let slot = Slot {
                    outcome: Outcome::Sent(nonce),
                    is_active: held.is_some()
                        && envoy.slot(name).is_some_and(|slot| slot.is_active),
                    version: held.map(|held| held.version.clone()),
                };
                envoy.slots.insert(name.clone(), slot);
                envoy.due.remove(name);
            }
            envoy.unanswered.insert(nonce, names);
            response.nonce = nonce.to_string();
            out.push(response);
        }
    }
}
