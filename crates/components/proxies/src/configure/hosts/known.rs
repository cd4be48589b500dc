//! The addresses that each name has now, and the file that keeps them across a restart.

use super::{FIRST_LOOKUP, Names};
use ikada_topology::{HostAddresses, ResolvedHosts};
use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// How long a name keeps its IPv4 addresses when answers have only IPv6. The system's resolver also
/// gives such an answer if only the query for IPv4 has failed.
const IPV4_GRACE: Duration = Duration::from_secs(60);
/// How long a node that starts waits for a lookup to correct saved addresses.
const CONFIRMATION: Duration = Duration::from_secs(1);
/// The least time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The content of the file. A name that did not resolve is listed too, so that no start waits for
/// it.
pub(super) type SavedHosts = BTreeMap<String, Vec<IpAddr>>;

struct KnownHost {
    addresses: Option<HostAddresses>,
    /// When it last had an answer with IPv4.
    had_ipv4_at: Option<Instant>,
    is_looked_up: bool,
    was_saved: bool,
    /// How long the node's start may wait for its first lookup.
    start_wait: Duration,
}

impl KnownHost {
    fn new(saved: Option<Vec<IpAddr>>) -> KnownHost {
        let start_wait = match &saved {
            None => FIRST_LOOKUP,
            Some(addresses) if addresses.is_empty() => Duration::ZERO,
            Some(_) => CONFIRMATION,
        };
        let was_saved = saved.is_some();
        let addresses = saved.and_then(HostAddresses::of);

        KnownHost {
            had_ipv4_at: addresses
                .as_ref()
                .is_some_and(HostAddresses::is_ipv4)
                .then(Instant::now),
            addresses,
            is_looked_up: false,
            was_saved,
            start_wait,
        }
    }
}

/// The names in use. The latest answer replaces a name's addresses, because an address that has
/// left a record may be about to stop.
pub(super) struct KnownHosts {
    hosts: BTreeMap<String, KnownHost>,
    /// What the file had for names that the store has not shown yet.
    unclaimed: SavedHosts,
}

impl KnownHosts {
    pub(super) fn new(saved: SavedHosts) -> KnownHosts {
        KnownHosts {
            hosts: BTreeMap::new(),
            unclaimed: saved,
        }
    }

    /// Adds the new names, and forgets those that nothing uses.
    pub(super) fn follow(&mut self, names: &Names) {
        self.hosts.retain(|name, _| names.0.contains_key(name));
        for name in names.0.keys() {
            if !self.hosts.contains_key(name) {
                let host = KnownHost::new(self.unclaimed.remove(name));
                self.hosts.insert(name.clone(), host);
            }
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.hosts.contains_key(name)
    }

    /// Each name, with whether it has addresses.
    pub(super) fn names(&self) -> impl Iterator<Item = (&String, bool)> {
        let hosts = self.hosts.iter();
        hosts.map(|(name, host)| (name, host.addresses.is_some()))
    }

    /// Returns whether there is something new to publish or to save. A name that did not resolve
    /// keeps its last addresses, because a failing resolver must not remove endpoints.
    pub(super) fn update(
        &mut self,
        name: &str,
        answer: Option<HostAddresses>,
        now: Instant,
    ) -> bool {
        let Some(host) = self.hosts.get_mut(name) else {
            return false;
        };
        let is_first = !std::mem::replace(&mut host.is_looked_up, true);

        let Some(answer) = answer else {
            if is_first && host.addresses.is_none() {
                tracing::warn!(
                    name,
                    "the name in a dataplane's address does not resolve: the instance is left out \
                     of endpoints"
                );
            }
            return is_first && !host.was_saved;
        };

        if answer.is_ipv4() {
            host.had_ipv4_at = Some(now);
        } else if host.had_ipv4_at.is_some_and(|at| now < at + IPV4_GRACE) {
            return false;
        }
        host.addresses.replace(answer) != host.addresses
    }

    /// Whether a node that has started this long ago should still wait with its proxies.
    pub(super) fn awaits_lookup(&self, since_start: Duration) -> bool {
        let mut hosts = self.hosts.values();
        hosts.any(|host| !host.is_looked_up && since_start < host.start_wait)
    }

    pub(super) fn addresses(&self) -> ResolvedHosts {
        self.hosts
            .iter()
            .filter_map(|(name, host)| Some((name.clone(), host.addresses.clone()?)))
            .collect()
    }

    /// Leaves out the names of which nothing is known yet, so that the next start waits for them.
    pub(super) fn to_saved(&self) -> SavedHosts {
        let mut saved = SavedHosts::new();
        for (name, host) in &self.hosts {
            if !host.is_looked_up && !host.was_saved {
                continue;
            }

            let texts = host.addresses.iter().flat_map(|found| {
                let others = found.others().iter().map(String::as_str);
                std::iter::once(found.first()).chain(others)
            });
            saved.insert(name.clone(), texts.flat_map(str::parse::<IpAddr>).collect());
        }
        saved
    }
}

/// A missing or damaged file counts as empty.
pub(super) fn load(file: &Path) -> SavedHosts {
    let bytes = fs::read(file).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn save(file: &Path, hosts: &SavedHosts) -> io::Result<()> {
    ikada_fs::atomic::write_private(file, &serde_json::to_vec(hosts)?)
}

/// Writes each change to the file, and repeats a write that fails.
pub(super) async fn save_changes(file: PathBuf, mut changes: watch::Receiver<SavedHosts>) {
    let mut is_failing = false;
    while is_failing || changes.changed().await.is_ok() {
        let hosts = changes.borrow_and_update().clone();
        let path = file.clone();
        let outcome = tokio::task::spawn_blocking(move || save(&path, &hosts))
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));

        if let Err(error) = &outcome
            && !is_failing
        {
            tracing::warn!(file = %file.display(), %error, "cannot save the addresses of names");
        }
        is_failing = outcome.is_err();
        sleep(SAVE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "cloud.example.org";
    const DEAD: &str = "batch.lab.example.org";

    fn addresses(text: &str) -> Option<HostAddresses> {
        HostAddresses::of(text.split_whitespace().map(|ip| ip.parse().unwrap()))
    }

    fn started(saved: SavedHosts, in_use: &[&str]) -> KnownHosts {
        let mut names = Names::default();
        for name in in_use {
            names.add(name);
        }

        let mut known = KnownHosts::new(saved);
        known.follow(&names);
        known
    }

    /// The addresses in use after these answers, each with the second at which it arrives.
    fn after(answers: &[(u64, &str)]) -> Option<HostAddresses> {
        let start = Instant::now();
        let mut known = started(SavedHosts::new(), &[NAME]);
        for (second, answer) in answers {
            known.update(
                NAME,
                addresses(answer),
                start + Duration::from_secs(*second),
            );
        }
        known.addresses().remove(NAME)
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
        let mut known = started(SavedHosts::new(), &[NAME]);
        known.update(NAME, addresses("192.0.2.1"), Instant::now());

        known.follow(&Names::default());

        assert!(known.addresses().is_empty());
        assert!(known.to_saved().is_empty());
    }

    #[test]
    fn a_restart_before_the_first_lookup_waits_again_and_keeps_what_the_file_had() {
        let file = SavedHosts::from([(DEAD.to_owned(), Vec::new())]);
        let saved = started(file.clone(), &[NAME, DEAD]).to_saved();
        assert_eq!(saved, file);

        assert!(started(saved, &[NAME, DEAD]).awaits_lookup(Duration::from_secs(11)));
    }

    #[test]
    fn a_restart_keeps_the_addresses_and_does_not_wait_for_a_dead_name() {
        let mut before = started(SavedHosts::new(), &[NAME, DEAD]);
        before.update(NAME, addresses("192.0.2.1 192.0.2.2"), Instant::now());
        assert!(before.awaits_lookup(Duration::from_secs(11)));
        assert!(before.update(DEAD, None, Instant::now()));
        assert!(!before.update(DEAD, None, Instant::now()));

        let mut known = started(before.to_saved(), &[NAME, DEAD]);
        assert!(known.awaits_lookup(Duration::ZERO));
        assert!(!known.awaits_lookup(CONFIRMATION));

        known.update(NAME, None, Instant::now());
        assert!(!known.awaits_lookup(Duration::ZERO));
        assert_eq!(known.addresses(), before.addresses());
    }
}
