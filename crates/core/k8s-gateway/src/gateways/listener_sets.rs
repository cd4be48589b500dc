//! ListenerSets, by which other teams add listeners to a Gateway.

use super::{Gateway, budget, listeners::Listener};
use crate::{
    Id, Input, Type,
    object::{Content, Object},
    routes::Routes,
    spec::{
        GROUP,
        gateway::{GatewayConf, ListenerSetSpec, Protocol},
    },
    status::{Conditions, ListenerSetStatus, Problem},
};
use ikada_k8s_resources::lenient;
use std::collections::{BTreeMap, BTreeSet};

/// A UDP listener counts as this many bytes, because a MeshGateway can have only 1,024 of them.
const UDP_BYTES: usize = 512;

pub(super) struct ListenerSet<'a> {
    pub(super) id: &'a Id,
    pub(super) object: &'a Object,
    spec: &'a ListenerSetSpec,
    /// Why its Gateway has none of its listeners.
    rejected: Option<Problem>,
}

/// Returns the ListenerSets that name each Gateway, oldest first.
pub(super) fn by_gateway(input: Input<'_>) -> BTreeMap<Id, Vec<ListenerSet<'_>>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (id, object) in input.objects.oldest_first(Type::ListenerSet) {
        let Content::ListenerSet(spec) = &object.content else {
            continue;
        };
        let parent = &spec.parent_ref;
        let is_gateway = parent.group.as_deref().unwrap_or(GROUP) == GROUP
            && parent.kind.as_deref().unwrap_or("Gateway") == "Gateway";
        if is_gateway {
            let set = ListenerSet {
                id,
                object,
                spec,
                rejected: None,
            };
            all.entry(parent.id(Type::Gateway, id))
                .or_default()
                .push(set);
        }
    }
    all
}

/// Decides which sets a Gateway takes, and returns their listeners.
pub(super) fn admit<'a>(
    input: Input<'a>,
    gateway: &Gateway<'a>,
    conf: &GatewayConf,
    sets: &mut [ListenerSet<'a>],
) -> Vec<Listener<'a>> {
    let allowed = &conf.allowed_listeners.namespaces;
    let mut admitted: Vec<(&Id, Vec<Listener<'a>>)> = Vec::new();
    for set in sets.iter_mut() {
        match set.spec.listeners.get() {
            _ if !allowed.allow(input.objects, gateway.id, set.id) => {
                let message = "the Gateway's allowedListeners do not include this namespace";
                set.rejected = Some(Problem::new("NotAllowed", message));
            }
            Err(error) => set.rejected = Some(Problem::new("Invalid", error.to_string())),
            Ok(specs) => {
                let read = |spec| Listener::read(input, gateway, conf, set.id, spec);
                admitted.push((set.id, specs.iter().map(read).collect()));
            }
        }
    }
    let removed = budget::trim(&mut admitted, budget::LISTENER_SETS, |(id, listeners)| {
        let size = |listener: &Listener<'_>| {
            let least = if listener.spec.protocol == Protocol::Udp {
                UDP_BYTES
            } else {
                0
            };
            budget::size(&listener.translated(gateway)).max(least)
        };
        (id, listeners.iter().map(size).sum())
    });
    let removed = BTreeSet::from_iter(removed);
    for set in sets.iter_mut().filter(|set| removed.contains(set.id)) {
        let message = "the Gateway is full, and this namespace has most of its listeners";
        set.rejected = Some(Problem::new("TooManyListeners", message));
    }
    admitted
        .into_iter()
        .flat_map(|(_, listeners)| listeners)
        .collect()
}

impl ListenerSet<'_> {
    /// Returns why the Gateway serves none of its listeners.
    pub(super) fn rejection(&self, gateway: &Gateway<'_>) -> Option<Problem> {
        if self.rejected.is_some() {
            return self.rejected.clone();
        }
        if gateway.rejected.is_some() {
            return Some(Problem::new(
                "ParentNotAccepted",
                "see the status of the Gateway",
            ));
        }
        let is_served = gateway.listeners_of(self.id).any(Listener::is_programmed);
        (!is_served).then(|| Problem::new("ListenersNotValid", "no listener is valid"))
    }

    /// Its status. `is_pending` tells that the Gateway is not programmed.
    pub(super) fn status(
        &self,
        input: Input<'_>,
        gateway: &Gateway<'_>,
        routes: &Routes,
        is_pending: bool,
    ) -> ListenerSetStatus {
        let stored: ListenerSetStatus = lenient::read(&self.object.status);
        let mut conditions = Conditions::of(self.object, &stored.conditions, input.now);
        let rejected = self.rejection(gateway);
        let is_valid = gateway.listeners_of(self.id).all(Listener::is_programmed);
        if rejected.is_none() && !is_valid {
            conditions.add("Accepted", true, "ListenersNotValid", super::SEE_LISTENERS);
        } else {
            conditions.unless("Accepted", rejected.as_ref());
        }
        let pending = is_pending.then(|| Problem::new("Pending", "see the status of the Gateway"));
        conditions.unless("Programmed", rejected.or(pending).as_ref());
        conditions.ignored(self.object, &[]);
        ListenerSetStatus {
            conditions: conditions.into_vec(),
            listeners: gateway.listener_statuses(
                input,
                routes,
                self.id,
                self.object,
                &stored.listeners,
            ),
        }
    }
}
