//! The names that have failed to resolve lately, and those of the mesh that have resolved.
//!
//! A resolver tries a name with each search domain, so most failed queries are part of a lookup
//! that succeeds. A name counts only if none of its forms has resolved.

use ikada_traffic::report::{LookupError, MAX_ENTRIES};
use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

/// A resolver has tried all forms of a name within this time.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const FAILURE_LIFE: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct FailedName {
    /// The form that is tried first. Only its queries are counted.
    query: String,
    count: u64,
    error: LookupError,
    first: Instant,
    last: Instant,
}

#[derive(Debug, Default)]
pub struct RecentLookups {
    /// Each begins with a dot. The longest comes first.
    search_domains: Vec<String>,
    failed: BTreeMap<String, FailedName>,
    resolved: VecDeque<(Ipv4Addr, String)>,
}

/// What an application may have asked for, if its resolver sends this query. The shortest is first.
fn origins<'a>(search_domains: &'a [String], query: &'a str) -> impl Iterator<Item = &'a str> {
    search_domains
        .iter()
        .filter_map(|domain| query.strip_suffix(domain))
        .chain([query])
}

impl RecentLookups {
    /// Takes the search domains from the text of a `resolv.conf`.
    pub fn new(resolv_conf: &str) -> RecentLookups {
        let lists = resolv_conf
            .lines()
            .filter_map(|line| line.strip_prefix("search").or(line.strip_prefix("domain")));
        let mut search_domains: Vec<String> = lists
            .flat_map(str::split_whitespace)
            .map(|domain| format!(".{}", domain.trim_matches('.').to_ascii_lowercase()))
            .collect();
        search_domains.sort_by_key(|domain| std::cmp::Reverse(domain.len()));

        RecentLookups {
            search_domains,
            ..RecentLookups::default()
        }
    }

    pub fn add_failure(&mut self, query: &str, error: LookupError, now: Instant) {
        // A name that ends like the start of a search domain makes its later forms ambiguous.
        let mut names = origins(&self.search_domains, query);
        let shortest = origins(&self.search_domains, query).next().unwrap_or(query);
        let name = names
            .find(|it| self.failed.contains_key(*it))
            .unwrap_or(shortest);

        if self.failed.len() >= MAX_ENTRIES && !self.failed.contains_key(name) {
            let oldest = self.failed.values().map(|it| it.last).min();
            self.failed.retain(|_, it| Some(it.last) != oldest);
        }

        let entry = self
            .failed
            .entry(name.to_owned())
            .or_insert_with(|| FailedName {
                query: query.to_owned(),
                count: 0,
                error,
                first: now,
                last: now,
            });
        entry.count += u64::from(entry.query == query);
        entry.error = error;
        entry.last = now;
    }

    /// `virtual_ip` is the address, if the mesh has given it.
    pub fn add_success(&mut self, query: &str, virtual_ip: Option<Ipv4Addr>) {
        for name in origins(&self.search_domains, query) {
            self.failed.remove(name);
        }
        // The resolver of a container may have search domains that this process does not know.
        self.failed.retain(|_, failed| {
            !failed
                .query
                .strip_prefix(query)
                .is_some_and(|rest| rest.starts_with('.'))
        });

        if let Some(address) = virtual_ip {
            self.resolved.retain(|(known, _)| *known != address);
            self.resolved.push_front((address, query.to_owned()));
            self.resolved.truncate(MAX_ENTRIES);
        }
    }

    /// How often each name has failed.
    pub fn failures(&self, now: Instant) -> BTreeMap<String, u64> {
        let current = self
            .failed
            .iter()
            .filter(|(_, it)| now >= it.first + SEARCH_TIME && now < it.last + FAILURE_LIFE);
        current.map(|(name, it)| (name.clone(), it.count)).collect()
    }

    pub fn errors(&self) -> BTreeMap<String, LookupError> {
        let all = self.failed.iter();
        all.map(|(name, it)| (name.clone(), it.error)).collect()
    }

    pub fn names(&self) -> BTreeMap<Ipv4Addr, String> {
        self.resolved.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "search shop.svc.cluster.local svc.cluster.local\noptions ndots:5\n";

    #[test]
    fn a_name_that_resolves_with_a_later_search_domain_has_not_failed() {
        let mut lookups = RecentLookups::new(POD);
        let now = Instant::now();

        lookups.add_failure(
            "web.shop.shop.svc.cluster.local",
            LookupError::NoSuchName,
            now,
        );
        assert!(lookups.failures(now).is_empty());

        lookups.add_success("web.shop.svc.cluster.local", None);
        assert!(lookups.failures(now + SEARCH_TIME).is_empty());
    }

    #[test]
    fn all_forms_of_a_name_count_as_one_lookup() {
        let mut lookups = RecentLookups::new(POD);
        let now = Instant::now();

        for query in ["wbe.shop.svc.cluster.local", "wbe.svc.cluster.local", "wbe"].repeat(2) {
            lookups.add_failure(query, LookupError::NoSuchName, now);
        }

        assert_eq!(
            lookups.failures(now + SEARCH_TIME),
            [("wbe".to_owned(), 2)].into()
        );
    }

    #[test]
    fn a_name_that_ends_with_the_namespace_is_one_name() {
        let mut lookups = RecentLookups::new(POD);
        let now = Instant::now();
        let later_form = "api.example.shop.svc.cluster.local";

        for query in ["api.example.shop.shop.svc.cluster.local", later_form] {
            lookups.add_failure(query, LookupError::NoSuchName, now);
        }
        assert_eq!(
            lookups.failures(now + SEARCH_TIME),
            [("api.example.shop".to_owned(), 1)].into()
        );

        // Two lookups overlap.
        lookups.add_success("api.example.shop", None);
        lookups.add_failure(later_form, LookupError::NoSuchName, now);
        lookups.add_success("api.example.shop", None);
        assert!(lookups.failures(now + SEARCH_TIME).is_empty());
    }

    #[test]
    fn random_names_take_bounded_room() {
        let mut lookups = RecentLookups::default();
        let now = Instant::now();

        for number in 0..1000 {
            lookups.add_failure(
                &format!("{number}.example"),
                LookupError::NoSuchName,
                now + Duration::from_millis(number),
            );
        }

        assert_eq!(lookups.failed.len(), MAX_ENTRIES);
    }
}
