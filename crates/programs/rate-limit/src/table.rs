//! The counters in memory. Their number is bounded, and none is evicted before it expires: a client
//! could otherwise reset its own by inventing keys.

use crate::{
    question::{Counter, Key, Question},
    window::{Counts, Limit, Verdict},
};
use std::collections::HashMap;

/// The counters of single clients that one owner may have, and that all owners may have together.
const CLIENTS_OF_OWNER: usize = 100_000;
const CLIENTS: usize = 1_000_000;
/// Beyond that, an owner still gets this many counters of clients, and its common counters. A full
/// table therefore takes no limit from any service.
const RESERVE: usize = 1000;
const COMMON_OF_OWNER: usize = 16_384;

#[derive(Clone, Copy)]
struct Entry {
    counts: Counts,
    /// When the counts stop mattering.
    expires: u64,
    is_common: bool,
}

#[derive(Default)]
struct Owned {
    entries: HashMap<Key, Entry>,
    common: usize,
}

/// The counters by their owner. The mesh's CA bounds the number of owners.
#[derive(Default)]
pub struct Table {
    owners: HashMap<Key, Owned>,
    len: usize,
}

fn expiry(limit: Limit, now: u64) -> u64 {
    now - now % limit.interval + limit.interval + limit.retention()
}

/// The counts as seen from the window of `now`. After the clock was set back, those of the later
/// window stay in force.
fn counts(entry: Option<&Entry>, limit: Limit, now: u64) -> Counts {
    match entry {
        Some(entry) if entry.expires >= expiry(limit, now) => entry.counts,
        Some(entry) if entry.expires > now => Counts {
            current: 0,
            previous: entry.counts.current,
        },
        _ => Counts::default(),
    }
}

impl Table {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Counts a request against all its limits, or against none if one denies it. A client that
    /// finds no room gets the common key, and then the second value is true.
    pub fn count(&mut self, question: &mut Question, now: u64) -> (Vec<Verdict>, bool) {
        let owned = self.owners.entry(question.owner).or_default();
        let mut has_overflowed = false;
        let is_full = owned.entries.len() - owned.common
            >= if self.len < CLIENTS {
                CLIENTS_OF_OWNER
            } else {
                RESERVE
            };
        for counter in &mut question.counters {
            if is_full && counter.key != counter.common && !owned.entries.contains_key(&counter.key)
            {
                counter.key = counter.common;
                has_overflowed = true;
            }
            // The entry is made also for a denied request, because Redis may allow that.
            if !owned.entries.contains_key(&counter.key) {
                let is_common = counter.key == counter.common;
                counter.has_room = !is_common || owned.common < COMMON_OF_OWNER;
                if counter.has_room {
                    owned.entries.insert(
                        counter.key,
                        Entry {
                            counts: Counts::default(),
                            expires: expiry(counter.limit, now),
                            is_common,
                        },
                    );
                    owned.common += usize::from(is_common);
                    self.len += 1;
                }
            }
        }
        let judge = |counter: &Counter| match owned.entries.get(&counter.key) {
            None => Verdict {
                is_allowed: false,
                remaining: 0,
                reset: counter.limit.interval,
            },
            entry => counter.limit.judge(counts(entry, counter.limit, now), now),
        };
        let verdicts: Vec<Verdict> = question.counters.iter().map(judge).collect();
        if verdicts.iter().all(|verdict| verdict.is_allowed) {
            for counter in &question.counters {
                let Some(entry) = owned.entries.get_mut(&counter.key) else {
                    continue;
                };
                let before = counts(Some(entry), counter.limit, now);
                entry.counts = Counts {
                    current: before.current.saturating_add(1),
                    ..before
                };
                entry.expires = entry.expires.max(expiry(counter.limit, now));
            }
        }
        (verdicts, has_overflowed)
    }

    /// Removes the counters that have expired.
    pub fn sweep(&mut self, now: u64) {
        self.owners.retain(|_, owned| {
            owned.entries.retain(|_, entry| entry.expires > now);
            owned.entries.shrink_to(2 * owned.entries.len());
            owned.common = owned
                .entries
                .values()
                .filter(|entry| entry.is_common)
                .count();
            !owned.entries.is_empty()
        });
        self.len = self.owners.values().map(|owned| owned.entries.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counter(limit: &str, common: Key, key: Key) -> Counter {
        Counter {
            limit: Limit::parse(limit).unwrap(),
            common,
            key,
            has_room: true,
        }
    }

    fn ask(table: &mut Table, owner: Key, counters: &[Counter], now: u64) -> Verdict {
        let (verdicts, _) = table.count(
            &mut Question {
                owner,
                counters: counters.to_vec(),
                is_shadow: false,
            },
            now,
        );
        verdicts
            .into_iter()
            .min_by_key(|verdict| verdict.is_allowed)
            .unwrap()
    }

    fn allowed(table: &mut Table, counters: &[Counter], times: impl Iterator<Item = u64>) -> usize {
        times
            .filter(|now| ask(table, 0, counters, *now).is_allowed)
            .count()
    }

    #[test]
    fn only_a_fixed_window_allows_twice_the_limit_at_its_edge() {
        for (limit, at_edge) in [("100/10000/fixed", 200), ("100/10000/sliding", 102)] {
            let counters = [counter(limit, 1, 1)];
            assert_eq!(
                allowed(&mut Table::default(), &counters, 9800..10_200),
                at_edge,
                "{limit}"
            );
            assert_eq!(
                allowed(&mut Table::default(), &counters, (0..100_000).step_by(10)),
                1000,
                "{limit}"
            );
        }
    }

    #[test]
    fn a_client_that_waits_as_long_as_it_is_told_is_allowed() {
        for limit in ["7/1000/fixed", "7/1000/sliding", "1/333/sliding"] {
            let mut table = Table::default();
            let counters = [counter(limit, 1, 1)];
            let mut now = 123;
            for _ in 0..200 {
                let verdict = ask(&mut table, 0, &counters, now);
                if !verdict.is_allowed {
                    now += verdict.reset;
                    assert!(
                        ask(&mut table, 0, &counters, now).is_allowed,
                        "{limit} at {now}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_denied_request_spends_no_limit_and_an_earlier_clock_resets_none() {
        let mut table = Table::default();
        let wide = counter("10/1000/fixed", 1, 1);
        let narrow = counter("2/1000/fixed", 2, 2);
        assert_eq!(allowed(&mut table, &[wide, narrow], 5000..5100), 2);
        assert_eq!(allowed(&mut table, &[wide], 5100..5200), 8);
        assert_eq!(allowed(&mut table, &[wide], 4000..4100), 0);
    }

    #[test]
    fn clients_beyond_the_bound_share_a_counter_and_other_owners_keep_theirs() {
        let mut table = Table::default();
        let client = |key: usize| [counter("1/1000/fixed", 0, key as Key)];
        let passed = (1..CLIENTS_OF_OWNER + 100)
            .filter(|key| ask(&mut table, 0, &client(*key), 0).is_allowed)
            .count();
        assert_eq!(
            (passed, table.len()),
            (CLIENTS_OF_OWNER + 1, CLIENTS_OF_OWNER + 1)
        );
        assert!(
            !ask(&mut table, 0, &client(1), 0).is_allowed
                && (1..4).all(|key| ask(&mut table, 1, &client(key), 0).is_allowed)
        );
        let invented = (1..20_000)
            .filter(|key| ask(&mut table, 2, &[counter("1/1000/fixed", *key, *key)], 0).is_allowed)
            .count();
        assert_eq!(invented, COMMON_OF_OWNER);
        table.sweep(1000);
        assert_eq!(table.len(), 0);
    }
}
