//! DNS names in addresses of dataplanes and zone proxies, resolved by the control plane.
//!
//! Nothing runs while no dataplane has a name for an address. Otherwise names are resolved when a
//! dataplane changes, and again after `general.dnsCacheTTL`; only a changed answer regenerates
//! proxies.

use crate::Proxies;
use ikada_envoy::{
    Settings,
    host_names::{HostAddresses, ResolvedHosts, WITH_ADDRESSES, names},
};
use ikada_model::Resource;
use ikada_world::{ChangeSet, World};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::broadcast::error::RecvError,
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

/// The timeout for one name.
const LOOKUP: Duration = Duration::from_secs(5);
/// The most lookups at a time.
const PARALLEL: usize = 32;
/// How long a name keeps its IPv4 addresses when answers have only IPv6. The system's resolver also
/// gives such an answer if only the query for IPv4 has failed.
const IPV4_GRACE: Duration = Duration::from_secs(60);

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

/// The result of each lookup, which is `None` if it has failed or found no address.
type Answers = BTreeMap<String, Option<HostAddresses>>;

/// The addresses in use. The latest answer replaces them, because an address that has left a
/// record may be about to stop.
#[derive(Default)]
struct KnownHosts {
    addresses: ResolvedHosts,
    /// When each name last had an answer with IPv4.
    had_ipv4_at: BTreeMap<String, Instant>,
}

impl KnownHosts {
    /// A name that did not resolve keeps its last addresses, because a failing resolver must not
    /// remove endpoints.
    fn update(&mut self, wanted: &BTreeSet<String>, answers: Answers, now: Instant) {
        for (name, answer) in answers {
            let Some(answer) = answer else {
                continue;
            };
            if answer.is_ipv4() {
                self.had_ipv4_at.insert(name.clone(), now);
            } else if let Some(at) = self.had_ipv4_at.get(&name)
                && now < *at + IPV4_GRACE
            {
                continue;
            }
            self.addresses.insert(name, answer);
        }

        self.addresses.retain(|name, _| wanted.contains(name));
        self.had_ipv4_at.retain(|name, _| wanted.contains(name));
    }
}

async fn lookup(name: String) -> (String, Option<HostAddresses>) {
    let found = match timeout(LOOKUP, tokio::net::lookup_host((name.as_str(), 0))).await {
        Ok(Ok(addresses)) => HostAddresses::of(addresses.map(|address| address.ip())),
        _ => None,
    };
    (name, found)
}

async fn resolve(names: BTreeSet<String>) -> Answers {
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
        let mut refresh_at = Instant::now();
        let mut known = KnownHosts::default();
        let mut reported = BTreeSet::new();
        loop {
            let wanted: BTreeSet<String> = names.0.keys().cloned().collect();
            let idle = wanted.is_empty() && known.addresses.is_empty();
            if !idle {
                // After a change only new names are looked up, so that a storm of registrations
                // asks for each name once.
                let ask = wanted
                    .iter()
                    .filter(|n| due || !known.addresses.contains_key(*n))
                    .cloned()
                    .collect();
                let found = tokio::select! {
                    () = stop.cancelled() => return,
                    found = resolve(ask) => found,
                };
                known.update(&wanted, found, Instant::now());
                self.publish_hosts(&known.addresses);

                let mut unresolved = wanted;
                unresolved.retain(|name| !known.addresses.contains_key(name));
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
            // A stream of new names must not postpone the lookups of the known ones.
            if due {
                refresh_at = Instant::now() + ttl.max(Duration::from_millis(100));
            }
            let again = async move {
                if idle {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep_until(refresh_at).await;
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

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "cloud.example.org";

    fn addresses(text: &str) -> Option<HostAddresses> {
        HostAddresses::of(text.split_whitespace().map(|ip| ip.parse().unwrap()))
    }

    /// The addresses in use after these answers, each with the second at which it arrives.
    fn after(answers: &[(u64, &str)]) -> Option<HostAddresses> {
        let start = Instant::now();
        let wanted = BTreeSet::from([NAME.to_owned()]);
        let mut known = KnownHosts::default();
        for (second, answer) in answers {
            let now = start + Duration::from_secs(*second);
            known.update(&wanted, [(NAME.to_owned(), addresses(answer))].into(), now);
        }
        known.addresses.remove(NAME)
    }

    #[test]
    fn an_answer_replaces_all_addresses_and_a_failed_lookup_none() {
        let answers = [
            (0, "192.0.2.1 192.0.2.2"),
            (10, "192.0.2.2 192.0.2.3"),
            (9000, ""),
        ];
        assert_eq!(after(&answers), addresses("192.0.2.2 192.0.2.3"));
    }

    #[test]
    fn a_name_moves_to_ipv6_only_after_a_minute_without_ipv4() {
        let moved = |second| after(&[(0, "192.0.2.1 2001:db8::1"), (second, "2001:db8::1")]);

        assert_eq!(moved(10), addresses("192.0.2.1"));
        assert_eq!(moved(60), addresses("2001:db8::1"));
        assert_eq!(after(&[(0, "2001:db8::1")]), addresses("2001:db8::1"));
    }

    #[test]
    fn a_name_that_nothing_uses_is_forgotten() {
        let mut known = KnownHosts::default();
        let answers = [(NAME.to_owned(), addresses("192.0.2.1"))].into();
        known.update(&[NAME.to_owned()].into(), answers, Instant::now());

        known.update(&BTreeSet::new(), Answers::new(), Instant::now());

        assert!(known.addresses.is_empty());
        assert!(known.had_ipv4_at.is_empty());
    }
}
