//! What a node does while it leads. All of it is dropped when the node stops leading, and the next
//! leader lists the cluster again.

use crate::{
    Runtime, completeness, defaults,
    events::Events,
    gateway,
    guard::{self, Guard},
    mirror::{self, Mirror},
    object::Reference,
    protection,
    sidecars::Sidecars,
    source::{self, custom, pods},
    takeover::{self, when_serving},
    watch,
    webhooks::registration,
};
use ikada_api_types::kubernetes::{self as facts, SourceFacts};
use ikada_k8s_resources::{Zone, split};
use ikada_model::{Key, Kind};
use ikada_net::backoff::Backoff;
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));

/// Why a resource is not as the cluster has it.
#[derive(Clone, PartialEq, Eq)]
pub struct Refused {
    pub object: Option<Reference>,
    pub message: String,
}

/// What the leader's tasks share.
pub struct Leader {
    pub runtime: Arc<Runtime>,
    pub zone: Zone,
    pub guard: tokio::sync::watch::Sender<Guard>,
    pub events: Events,
    pub mirror: Mirror,
    pub refused: Mutex<BTreeMap<Key, Refused>>,
    /// Tells the controller of gateways that `refused` has changed.
    pub refused_changed: tokio::sync::Notify,
    pub gateways: Mutex<gateway::Facts>,
    pub sidecars: Mutex<Sidecars>,
    pub plain_text: Mutex<Vec<facts::PlainTextService>>,
    pub ignored_plain_text: Mutex<Vec<facts::PlainTextService>>,
    pub takeover: tokio::sync::watch::Sender<takeover::State>,
}

/// Repeats a call until it succeeds, and logs each new error.
pub async fn retry<E: Display, F: Future<Output = Result<(), E>>>(
    what: &str,
    call: impl Fn() -> F,
) {
    let mut backoff = BACKOFF;
    let mut logged = String::new();
    while let Err(error) = call().await.map_err(|error| error.to_string()) {
        if error != logged {
            tracing::warn!("cannot {what}, trying again: {error}");
        }
        backoff.wait().await;
        logged = error;
    }
}

impl Leader {
    pub async fn until(&self, condition: fn(&Guard) -> bool) {
        self.guard.subscribe().wait_for(condition).await.ok();
    }

    pub fn facts(&self) -> SourceFacts {
        let refused = |(key, Refused { object, message }): (&Key, &Refused)| {
            let (kind, (name, namespace)) = match object {
                Some(Reference { id, .. }) => (
                    id.collection.kind,
                    (id.name.as_str(), id.namespace.as_str()),
                ),
                None if matches!(key.kind, Kind::Mesh | Kind::Secret) => {
                    (key.kind.name(), (&*key.name, ""))
                }
                None => (key.kind.name(), split(&key.name).unwrap_or((&key.name, ""))),
            };
            facts::Refused {
                kind: kind.to_owned(),
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                reason: message.clone(),
            }
        };
        let refused = self.refused.lock().iter().map(refused).collect();
        let is_passive = matches!(*self.takeover.borrow(), takeover::State::Passive(_));
        let sidecars = self.sidecars.lock().clone();
        let pods = self
            .runtime
            .injector()
            .filter(|_| !is_passive)
            .map(|injector| sidecars.problems(&injector))
            .unwrap_or_default();
        let takeover = takeover::facts(self);
        let gateways = self.gateways.lock().clone();
        let guard = self.guard.borrow();
        let mut incomplete = guard.incomplete();
        // A passive installation does not add the kinds that Kuma lacks.
        if is_passive {
            incomplete.retain(|why| !why.ends_with(guard::NO_DEFINITION));
        }
        incomplete.extend(gateways.failed_watches.values().cloned());
        SourceFacts {
            incomplete,
            held: guard.held.clone(),
            refused,
            gateway_api: gateways.problems(),
            pods,
            plain_text: self.plain_text.lock().clone(),
            ignored_plain_text: self.ignored_plain_text.lock().clone(),
            takeover,
        }
    }

    /// Returns when the zone has joined or left a global, which changes what the cluster may write.
    async fn mode_changed(&self) {
        let mut changes = self.runtime.store.subscribe();
        while self.runtime.zone().admission.mode == self.zone.admission.mode {
            while changes.recv().await.is_ok_and(|set| {
                !set.policy
                    .iter()
                    .filter_map(|c| c.key())
                    .any(|key| key.kind == Kind::Config)
            }) {}
        }
    }
}

/// Returns if the tasks have to start again.
pub async fn lead(runtime: &Arc<Runtime>) {
    let of_users = custom::watches(&runtime.settings.system_namespace);
    let of_pods = pods::watches(runtime);
    let takeover = tokio::sync::watch::Sender::new(takeover::State::initial(
        runtime.settings.takeover.as_ref(),
    ));
    let leader = Arc::new(Leader {
        runtime: runtime.clone(),
        zone: runtime.zone(),
        guard: tokio::sync::watch::Sender::new(Guard::new(
            of_users
                .iter()
                .chain(&of_pods)
                .map(|watch| watch.collection),
        )),
        events: Events::start(runtime.api.clone(), takeover.subscribe()),
        mirror: Mirror::default(),
        refused: Mutex::default(),
        refused_changed: tokio::sync::Notify::new(),
        gateways: Mutex::default(),
        sidecars: Mutex::default(),
        plain_text: Mutex::default(),
        ignored_plain_text: Mutex::default(),
        takeover,
    });
    *runtime.leader.lock() = Arc::downgrade(&leader);
    let users = custom::CustomResources::new(leader.clone());
    let pods = pods::Pods::new(leader.clone());
    let user_updates = watch::start(&runtime.api, of_users);
    let pod_updates = watch::start(&runtime.api, of_pods);
    tokio::select! {
        () = source::run(leader.clone(), Box::new(users), user_updates) => {}
        () = source::run(leader.clone(), Box::new(pods), pod_updates) => {}
        () = guard::run(&leader) => {}
        () = when_serving(&leader, mirror::run(&leader)) => {}
        () = when_serving(&leader, completeness::run(&leader)) => {}
        () = protection::run(&leader) => {}
        () = when_serving(&leader, defaults::run(&leader)) => {}
        () = completeness::when_complete(&leader, gateway::run(&leader)) => {}
        () = registration::run(&leader) => {}
        () = takeover::run(&leader) => {}
        () = leader.mode_changed() => {}
    }
}
