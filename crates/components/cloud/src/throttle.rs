//! Bounds the calls to STS and the checks of signatures, which anybody can cause. A proof that
//! turns out to be good costs its address nothing.

use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

/// The calls that may be open or have failed at once: of one address, and of all.
const BURSTS: [u32; 2] = [20, 200];
/// The times after which one of these is forgiven.
const INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_millis(20)];

/// The set of known addresses is emptied at this size.
const MAX_KNOWN: usize = 100_000;

#[derive(Default)]
pub struct Throttle {
    /// The times at which all calls will be forgiven: by address, and for all under `None`.
    debts: Mutex<HashMap<Option<IpAddr>, Instant>>,
    /// The addresses that have had a good proof. The limit for all does not apply to them, so
    /// strangers cannot lock them out.
    known: Mutex<HashSet<IpAddr>>,
}

pub struct Permit<'a> {
    throttle: &'a Throttle,
    source: IpAddr,
    /// How many of the two limits were charged.
    limits: usize,
}

/// One machine usually has a whole /64.
fn source(address: Option<IpAddr>) -> IpAddr {
    match address
        .unwrap_or(Ipv6Addr::UNSPECIFIED.into())
        .to_canonical()
    {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Throttle {
    pub fn admit(&self, from: Option<IpAddr>, now: Instant) -> Option<Permit<'_>> {
        let source = source(from);
        let limits = if self.known.lock().contains(&source) {
            1
        } else {
            2
        };
        let mut debts = self.debts.lock();
        let keys = [Some(source), None];
        debts.retain(|_, until| *until > now);
        let next = [0, 1].map(|at| *debts.get(&keys[at]).unwrap_or(&now) + INTERVALS[at]);
        if (0..limits).any(|at| next[at] > now + INTERVALS[at] * BURSTS[at]) {
            return None;
        }
        debts.extend(keys.into_iter().zip(next).take(limits));
        Some(Permit {
            throttle: self,
            source,
            limits,
        })
    }
}

impl Permit<'_> {
    pub fn refund(self) {
        for (key, interval) in [Some(self.source), None]
            .into_iter()
            .zip(INTERVALS)
            .take(self.limits)
        {
            self.throttle
                .debts
                .lock()
                .entry(key)
                .and_modify(|until| *until = until.checked_sub(interval).unwrap_or(*until));
        }
        let mut known = self.throttle.known.lock();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(self.source);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_stop_their_address_first_and_successes_stop_nobody() {
        let throttle = Throttle::default();
        let now = Instant::now();
        let admit = |host: u8, now| throttle.admit(Some([10, 0, 0, host].into()), now);
        (0..1000).for_each(|_| admit(0, now).unwrap().refund());
        assert_eq!((0..1000).filter_map(|_| admit(1, now)).count(), 20);
        assert_eq!((2..=255).filter_map(|host| admit(host, now)).count(), 180);
        assert!(admit(0, now).is_some());
        assert_eq!(
            (0..1000)
                .filter_map(|_| admit(1, now + Duration::from_secs(3)))
                .count(),
            3
        );
    }
}
