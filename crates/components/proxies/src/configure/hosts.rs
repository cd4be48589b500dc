//! DNS names in addresses of dataplanes and zone proxies, resolved by the control plane.
//!
//! Each name is resolved when it appears, and again after `general.dnsCacheTTL`. Only a changed
//! answer regenerates proxies. A file keeps the addresses for the node's next start.

mod known;
mod lookups;

use crate::Proxies;
use ikada_envoy::{
    Settings,
    host_names::{WITH_ADDRESSES, names},
};
use ikada_model::Resource;
use ikada_topology::{HostAddresses, ResolvedHosts};
use ikada_world::{ChangeSet, World};
use known::{KnownHosts, SavedHosts};
use lookups::Lookups;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{broadcast::error::RecvError, watch},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// How long a node that starts waits for a name that it has not saved. The system's resolver may
/// need 5 s for each of two silent name servers.
const FIRST_LOOKUP: Duration = Duration::from_secs(12);
/// Changes are published together if they follow each other within this time, because that costs
/// a scan of all names.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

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

async fn ask_system(name: String) -> Option<HostAddresses> {
    let found = ikada_net::lookup::resolve_unshared(name).await.ok()?;
    HostAddresses::of(found.iter().map(|address| address.ip()))
}

impl Proxies {
    /// Waits, with a timeout, until the names that were stored at the start have their addresses.
    /// Reconnecting proxies would otherwise lose endpoints.
    pub async fn first_lookups(&self) {
        timeout(FIRST_LOOKUP, self.configure.looked_up.notified())
            .await
            .ok();
    }

    /// Keeps the names of dataplanes resolved until `stop`, and their addresses in `file`.
    pub async fn run_hosts(self: Arc<Self>, ttl: Duration, file: PathBuf, stop: CancellationToken) {
        let saved = known::load(&file);
        let (to_save, changes) = watch::channel(saved.clone());
        let lookups = Lookups::new(ttl, Arc::new(|name| Box::pin(ask_system(name))));

        tokio::select! {
            () = stop.cancelled() => {}
            () = self.follow_hosts(KnownHosts::new(saved), lookups, to_save) => {}
            () = known::save_changes(file, changes) => {}
        }
    }

    async fn follow_hosts(
        &self,
        mut known: KnownHosts,
        mut lookups: Lookups,
        to_save: watch::Sender<SavedHosts>,
    ) {
        let mut bus = self.store.subscribe();
        // The bus can repeat changes that this world already has. They are skipped.
        let world = self.store.world();
        let mut names = Names::of(&world);
        let mut counted = world.index();
        drop(world);

        let started = Instant::now();
        let mut is_starting = true;
        let mut has_changed = false;
        let mut publish_at = started;
        loop {
            tokio::select! {
                () = sleep_until(publish_at), if has_changed || is_starting => {
                    known.follow(&names);
                    lookups.follow(&known);
                    self.publish_hosts(&known.addresses());

                    let saved = known.to_saved();
                    if *to_save.borrow() != saved {
                        to_save.send_replace(saved);
                    }
                    if is_starting && !known.awaits_lookup(started.elapsed()) {
                        is_starting = false;
                        self.configure.looked_up.notify_one();
                    }

                    has_changed = false;
                    publish_at = Instant::now() + PUBLISH_INTERVAL;
                }
                Some((name, answer)) = lookups.next() => {
                    has_changed |= known.update(&name, answer, Instant::now());
                }
                change = bus.recv() => match change {
                    Ok(change) => has_changed |= change.index > counted && names.follow(&change),
                    Err(RecvError::Lagged(_)) => {
                        let world = self.store.world();
                        names = Names::of(&world);
                        counted = world.index();
                        has_changed = true;
                    }
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Regenerates the proxies that depend on a name whose addresses have changed.
    fn publish_hosts(&self, hosts: &ResolvedHosts) {
        let before = self.configure.settings.load_full();
        let names = hosts.keys().chain(before.hosts.keys());
        let changed: BTreeSet<String> = names
            .filter(|n| hosts.get(*n) != before.hosts.get(*n))
            .cloned()
            .collect();
        if changed.is_empty() {
            return;
        }
        for name in &changed {
            tracing::debug!(name, addresses = ?hosts.get(name), "a name's addresses have changed");
        }

        let hosts = Arc::new(hosts.clone());
        self.configure.settings.rcu(|now| Settings {
            hosts: hosts.clone(),
            ..Settings::clone(now)
        });
        self.resolved(changed);
        self.health.wake_all();
    }
}
