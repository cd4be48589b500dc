//! DNS names in addresses of dataplanes, resolved by the control plane.
//!
//! Nothing runs while no dataplane has a name for an address. Otherwise names are resolved when a
//! dataplane changes, and again after `general.dnsCacheTTL`; only a changed answer regenerates
//! proxies.

use crate::Proxies;
use ikada_envoy::{
    Settings,
    host_names::{WITH_ADDRESSES, names},
};
use ikada_model::Resource;
use ikada_world::{ChangeSet, World};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::broadcast::error::RecvError, task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;

/// The timeout for one name.
const LOOKUP: Duration = Duration::from_secs(5);
/// The most lookups at a time.
const PARALLEL: usize = 32;

/// Counts the addresses that use each name. It follows the changes, so that one change does not
/// cost a scan of all Dataplanes.
#[derive(Default)]
struct Names(BTreeMap<String, usize>);

impl Names {
    fn of(world: &World) -> Names {
        let mut all = Names::default();
        WITH_ADDRESSES
            .into_iter()
            .flat_map(|kind| world.list(kind))
            .flat_map(|r| names(r))
            .for_each(|n| all.add(n));
        all
    }
    fn add(&mut self, name: &str) {
        *self.0.entry(name.to_owned()).or_default() += 1;
    }
    fn remove(&mut self, name: &str) {
        if let Some(n) = self.0.get_mut(name) {
            *n -= 1;
            if *n == 0 {
                self.0.remove(name);
            }
        }
    }
    /// Returns whether a resource has other names now.
    fn follow(&mut self, changes: &ChangeSet) -> bool {
        let mut other = false;
        for change in changes.policy.iter().filter(|c| {
            c.key()
                .is_some_and(|key| WITH_ADDRESSES.contains(&key.kind))
        }) {
            let of = |r: &Option<Arc<Resource>>| {
                r.as_ref()
                    .map(|r| names(r).cloned().collect::<Vec<_>>())
                    .unwrap_or_default()
            };
            let before = of(&change.before);
            let after = of(&change.after);
            if before != after {
                after.iter().for_each(|n| self.add(n));
                before.iter().for_each(|n| self.remove(n));
                other = true;
            }
        }
        other
    }
}

/// Of several addresses the smallest text is used, IPv4 first, so that all nodes choose the same.
async fn lookup(name: String) -> (String, Option<String>) {
    let found = match timeout(LOOKUP, tokio::net::lookup_host((name.as_str(), 0))).await {
        Ok(Ok(addresses)) => addresses
            .map(|a| a.ip().to_canonical().to_string())
            .min_by_key(|ip| (ip.contains(':'), ip.clone())),
        _ => None,
    };
    (name, found)
}

async fn resolve(names: BTreeSet<String>) -> BTreeMap<String, Option<String>> {
    let mut out = BTreeMap::new();
    let mut tasks = JoinSet::new();
    for name in names {
        if tasks.len() >= PARALLEL
            && let Some(Ok((n, ip))) = tasks.join_next().await
        {
            out.insert(n, ip);
        }
        tasks.spawn(lookup(name));
    }
    while let Some(done) = tasks.join_next().await {
        out.extend(done);
    }
    out
}

impl Proxies {
    /// Waits, with a timeout, until the names that were stored at the start are resolved.
    /// Reconnecting proxies would otherwise lose endpoints.
    pub async fn first_lookups(&self) {
        timeout(
            LOOKUP + Duration::from_secs(1),
            self.configure.looked_up.notified(),
        )
        .await
        .ok();
    }

    /// Keeps the names of dataplanes resolved until `stop`.
    pub async fn run_hosts(self: Arc<Self>, ttl: Duration, stop: CancellationToken) {
        let mut bus = self.store.subscribe();
        // The bus can repeat changes that this world already has. They are skipped.
        let world = self.store.world();
        let mut names = Names::of(&world);
        let mut counted = world.index();
        drop(world);
        let mut due = true;
        let mut reported = BTreeSet::new();
        loop {
            let wanted: BTreeSet<String> = names.0.keys().cloned().collect();
            let known = self.configure.settings.load_full();
            let idle = wanted.is_empty() && known.hosts.is_empty();
            if !idle {
                // After a change only new names are looked up, so that a storm of registrations
                // asks for each name once.
                let ask = wanted
                    .iter()
                    .filter(|n| due || !known.hosts.contains_key(*n))
                    .cloned()
                    .collect();
                let found = tokio::select! {
                    () = stop.cancelled() => return,
                    found = resolve(ask) => found,
                };
                let unresolved = self.take_hosts(wanted, &found);
                for name in unresolved.difference(&reported) {
                    tracing::warn!(
                        name,
                        "the name in a dataplane's address does not resolve: the instance is left \
                         out of endpoints"
                    );
                }
                reported = unresolved;
            }
            self.configure.looked_up.notify_one();
            let again = async {
                if idle {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(ttl.max(Duration::from_millis(100))).await;
            };
            tokio::pin!(again);
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = &mut again => {
                        due = true;
                        break;
                    }
                    change = bus.recv() => match change {
                        Ok(c) if c.index > counted && names.follow(&c) => {
                            due = false;
                            break;
                        }
                        Ok(_) => {}
                        Err(RecvError::Lagged(_)) => {
                            let world = self.store.world();
                            names = Names::of(&world);
                            counted = world.index();
                            due = true;
                            break;
                        }
                        Err(RecvError::Closed) => return,
                    },
                }
            }
        }
    }

    /// Applies the results of lookups, and returns the names without an address. A name that did
    /// not resolve keeps its last address, because a failing resolver must not remove endpoints.
    fn take_hosts(
        &self,
        wanted: BTreeSet<String>,
        found: &BTreeMap<String, Option<String>>,
    ) -> BTreeSet<String> {
        let before = self.configure.settings.load_full();
        let mut hosts = BTreeMap::new();
        let mut unresolved = BTreeSet::new();
        for name in wanted {
            match found
                .get(&name)
                .cloned()
                .flatten()
                .or_else(|| before.hosts.get(&name).cloned())
            {
                Some(ip) => drop(hosts.insert(name, ip)),
                None => drop(unresolved.insert(name)),
            }
        }
        if hosts != *before.hosts {
            let names = hosts.keys().chain(before.hosts.keys());
            let changed: BTreeSet<String> = names
                .filter(|n| hosts.get(*n) != before.hosts.get(*n))
                .cloned()
                .collect();
            let hosts = Arc::new(hosts);
            self.configure.settings.rcu(|now| Settings {
                hosts: hosts.clone(),
                ..Settings::clone(now)
            });
            self.resolved(changed);
            self.health.wake_all();
        }
        unresolved
    }
}
