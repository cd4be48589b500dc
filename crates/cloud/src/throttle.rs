//! Bounds the calls to STS, which anybody can cause. A call that turns out to be for an authorized account costs its address nothing.

use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

/// The calls that may be open or have failed at once: of one address, and of all.
const BURSTS: [u32; 2] = [20, 200];
/// The times after which one of these is forgiven.
const INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_millis(20)];

/// The times at which all calls will be forgiven: by address, and for all under `None`.
#[derive(Default)]
pub struct Throttle(Mutex<HashMap<Option<IpAddr>, Instant>>);

pub struct Permit<'a> {
    throttle: &'a Throttle,
    keys: [Option<IpAddr>; 2],
}

/// One machine usually has a whole /64.
fn source(address: Option<IpAddr>) -> IpAddr {
    match address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()).to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Throttle {
    pub fn admit(&self, from: Option<IpAddr>, now: Instant) -> Option<Permit<'_>> {
        let (mut debts, keys) = (self.0.lock(), [Some(source(from)), None]);
        // The limit for all addresses keeps the map small.
        debts.retain(|_, until| *until > now);
        let next = [0, 1].map(|at| *debts.get(&keys[at]).unwrap_or(&now) + INTERVALS[at]);
        if (0..2).any(|at| next[at] > now + INTERVALS[at] * BURSTS[at]) {
            return None;
        }
        debts.extend(keys.into_iter().zip(next));
        Some(Permit { throttle: self, keys })
    }
}

impl Permit<'_> {
    pub fn refund(self) {
        let mut debts = self.throttle.0.lock();
        for (key, interval) in self.keys.into_iter().zip(INTERVALS) {
            debts.entry(key).and_modify(|until| *until = until.checked_sub(interval).unwrap_or(*until));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_stop_their_address_first_and_successes_stop_nobody() {
        let (throttle, now) = (Throttle::default(), Instant::now());
        let admit = |host: u8, now| throttle.admit(Some([10, 0, 0, host].into()), now);
        (0..1000).for_each(|_| admit(1, now).unwrap().refund());
        assert_eq!((0..1000).filter_map(|_| admit(1, now)).count(), 20);
        assert_eq!((2..=255).filter_map(|host| admit(host, now)).count(), 180);
        assert_eq!((0..1000).filter_map(|_| admit(1, now + Duration::from_secs(3))).count(), 3);
    }
}
