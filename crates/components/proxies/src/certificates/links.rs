//! Keeps a link to each external CA that the world names, and regenerates the proxies that have
//! waited for one.

use super::Certificates;
use crate::Proxies;
use ikada_ca::external::External;
use ikada_issuers::{Link, Node};
use ikada_model::{Key, Kind, ProxyId, ProxyKind, Timestamp};
use ikada_world::{Change, World};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use tokio::{
    sync::{Notify, broadcast::error::RecvError},
    task::{AbortHandle, JoinSet},
};
use tokio_util::sync::CancellationToken;

/// The links of one node, by [`External::id`].
#[derive(Default)]
pub(super) struct Links {
    all: Mutex<HashMap<String, Arc<Link>>>,
    pub answered: Arc<Answered>,
}

/// The proxies whose orders a CA has answered.
#[derive(Default)]
pub(super) struct Answered(Mutex<Vec<ProxyId>>, Notify);

impl Answered {
    pub fn add(&self, id: ProxyId) {
        self.0.lock().push(id);
        self.1.notify_one();
    }
}

impl Links {
    pub fn get(&self, id: &str) -> Option<Arc<Link>> {
        self.all.lock().get(id).cloned()
    }
}

/// An external CA, as this node sees it.
pub struct ExternalCaState {
    /// The Mesh or the MeshIdentity.
    pub owner: Key,
    pub mesh: String,
    /// The name of the backend or of the MeshIdentity.
    pub name: String,
    /// Why it fails.
    pub failure: Option<String>,
    /// When the first certificate that it has to renew expires: the zone's intermediate, or that of
    /// a proxy of this node.
    pub deadline: Option<Timestamp>,
}

/// The task of a link, and what the proxies were last generated with: the root of the intermediate,
/// and whether the CA was proven.
struct Running(AbortHandle, (Option<String>, bool));

impl Certificates {
    /// Whether this node could issue from the CA now.
    pub(super) fn can_issue(&self, world: &World, external: &External) -> bool {
        match external.backend.intermediate() {
            Some(_) => external
                .intermediate(world)
                .is_some_and(|intermediate| intermediate.expires > ikada_model::now()),
            None => self
                .links
                .get(&external.id())
                .is_some_and(|link| link.is_proven()),
        }
    }
}

impl Proxies {
    /// Calls the external CAs, until `stop`.
    pub async fn run_external_cas(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(self.run_links(Link::new)).await;
    }

    pub(crate) async fn run_links(&self, connect: impl Fn(&World, External) -> Link) {
        let node = Arc::new(Node {
            store: self.store.clone(),
            mode: self.options.mode,
            zone: self.options.zone.clone(),
            changed: Notify::new(),
        });
        let mut changes = self.store.subscribe();
        let mut leadership = self.store.leadership();
        let answered = &self.certificates.links.answered;
        let mut tasks = JoinSet::new();
        let mut running = HashMap::new();
        let mut is_stale = true;
        loop {
            if is_stale {
                let leftovers = self.follow_external_cas(&node, &connect, &mut tasks, &mut running);
                if !leftovers.is_empty() && *leadership.borrow() {
                    let store = self.store.clone();
                    // What is left now is deleted after the next change.
                    tasks.spawn(async move { drop(store.propose_ops(leftovers).await) });
                }
            }
            is_stale = tokio::select! {
                change = changes.recv() => match change {
                    Ok(set) => set.policy.iter().filter_map(Change::key).any(External::depends_on),
                    Err(RecvError::Lagged(_)) => true,
                    Err(RecvError::Closed) => return,
                },
                Ok(()) = leadership.changed() => true,
                () = node.changed.notified() => true,
                () = answered.1.notified() => {
                    let ids = std::mem::take(&mut *answered.0.lock());
                    self.mark(ids);
                    false
                }
                Some(_) = tasks.join_next() => false,
            };
        }
    }

    /// Starts, replaces and stops links. Returns the deletions of what no CA needs any more.
    fn follow_external_cas(
        &self,
        node: &Arc<Node>,
        connect: &impl Fn(&World, External) -> Link,
        tasks: &mut JoinSet<()>,
        running: &mut HashMap<String, Running>,
    ) -> Vec<ikada_world::Op> {
        let world = self.store.world();
        let links = &self.certificates.links;
        let mode = ikada_zone_state::zones::mode(node.mode, &world);
        let all = External::all(&world, mode, &node.zone);
        let leftovers = External::leftovers(&world, mode, &all);
        let mut before = std::mem::take(running);
        for external in all {
            let id = external.id();
            let kept = links
                .get(&id)
                .filter(|link| link.fingerprint == external.fingerprint(&world));
            let (link, task, known) = match kept.and_then(|link| Some((link, before.remove(&id)?)))
            {
                Some((link, Running(task, known))) => (link, task, Some(known)),
                None => {
                    let link = Arc::new(connect(&world, external));
                    links.all.lock().insert(id.clone(), link.clone());
                    let own = link.clone();
                    let node = node.clone();
                    (link, tasks.spawn(async move { own.run(&node).await }), None)
                }
            };
            link.poke();
            let intermediate = link.external.intermediate(&world);
            let state = (
                intermediate.as_ref().map(|i| i.root.clone()),
                link.is_proven(),
            );
            let concerns_all = known.as_ref().is_some_and(|known| *known != state);
            if concerns_all || known.is_none() || intermediate.is_some() {
                let of_mesh = self.all().into_iter().filter(|p| {
                    p.id.kind == ProxyKind::Egress || *p.id.mesh == *link.external.mesh()
                });
                let ids: Vec<ProxyId> = of_mesh
                    .filter(|p| concerns_all || p.certificates.is_awaiting())
                    .map(|p| p.id.clone())
                    .collect();
                self.mark(ids);
            }
            running.insert(id, Running(task, state));
        }
        before.values().for_each(|Running(task, _)| task.abort());
        links.all.lock().retain(|id, _| running.contains_key(id));
        leftovers
    }

    /// The external CAs that this node uses.
    pub fn external_cas(&self) -> Vec<ExternalCaState> {
        let links: Vec<Arc<Link>> = self
            .certificates
            .links
            .all
            .lock()
            .values()
            .cloned()
            .collect();
        let world = self.store.world();
        let proxies = if links.is_empty() {
            Vec::new()
        } else {
            self.all()
        };
        let state = |link: &Arc<Link>| {
            let external = &link.external;
            let of_identity = world
                .get(&external.owner)
                .filter(|r| r.kind() == Kind::MeshIdentity)
                .map(|r| ikada_model::Kri::of(r).to_string());
            let issuer = of_identity.as_deref().unwrap_or(external.name());
            let of_proxies = || {
                proxies
                    .iter()
                    .filter_map(|p| p.certificates.expiration_from(external.mesh(), issuer))
                    .min()
            };
            let forbidden_proxy = || {
                let chain = external.signer(&world)?;
                let checked = ikada_issuers::check_proxies(&world, external, &chain);
                checked.err().map(|forbidden| forbidden.to_string())
            };
            ExternalCaState {
                owner: external.owner.clone(),
                mesh: external.mesh().to_owned(),
                name: external.name().to_owned(),
                failure: link.failure().or_else(forbidden_proxy),
                deadline: external
                    .intermediate(&world)
                    .map(|intermediate| intermediate.expires)
                    .or_else(of_proxies),
            }
        };
        links.iter().map(state).collect()
    }
}
