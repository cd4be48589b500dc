//! Allocation of virtual IPs.

use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Put, World};
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

/// So many services that are gone get the same address when they come back.
const MAX_DEPARTED: usize = 10_000;

/// How long an address is unused before another service gets it. It is twice the TTL of the
/// proxies' DNS answers.
const REUSE_DELAY: Duration = Duration::from_secs(60);
/// The most unused addresses that are tracked.
const MAX_RELEASED: usize = 4096;
/// The field of a range's record that has the highest address that was ever handed out.
const HIGHEST: &str = "highest";

/// Hands out addresses of one CIDR upwards from its first one. A record in the store lets the next
/// leader go on from there.
///
/// A client may have cached the address of a deleted service. Such an address is therefore reused
/// only when the range has no other, after [`REUSE_DELAY`], and the longest unused one first.
#[derive(Debug)]
pub struct Allocator {
    first: u32,
    last: u32,
    next: u32,
    used: BTreeSet<u32>,
    /// Who got which address: a service whose write failed gets the same one with the next attempt.
    given: HashMap<Key, u32>,
    /// The unused addresses below `next`, and when this leader first found each of them unused.
    released: BTreeMap<u32, Instant>,
    /// Those of them that may be reused, with the longest unused one last.
    reusable: Vec<u32>,
    /// The services that found the CIDR used up.
    exhaustions: u64,
}

/// Why a range of virtual IPs cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CidrError {
    #[error("{cidr:?} is not an IPv4 CIDR such as \"241.0.0.0/8\"")]
    Invalid { cidr: String },
    #[error("{cidr:?} overlaps with {other}")]
    Overlap { cidr: String, other: String },
}

/// Allocators for the services of kinds, each with the CIDR that a setting has. One that is no IPv4
/// CIDR, or overlaps with one before it, gives no addresses; `faults` then tells people which
/// setting is to blame.
pub fn allocators<const N: usize>(
    ranges: [(Kind, &str, &str); N],
    faults: &mut Vec<String>,
) -> [Allocator; N] {
    let mut good: Vec<(&str, u32, u32)> = Vec::new();
    ranges.map(|(kind, setting, cidr)| {
        let found = Allocator::new(cidr).and_then(|a| {
            match good
                .iter()
                .find(|(_, first, last)| *first <= a.last && a.first <= *last)
            {
                Some((other, ..)) => Err(CidrError::Overlap {
                    cidr: cidr.to_owned(),
                    other: other.to_string(),
                }),
                None => Ok(a),
            }
        });
        match found {
            Ok(allocator) => {
                good.push((setting, allocator.first, allocator.last));
                allocator
            }
            Err(e) => {
                faults.push(format!(
                    "{setting}: {e}. Until this is fixed, a {kind} that has no virtual IP gets \
                     none"
                ));
                Allocator::empty()
            }
        }
    })
}

/// The virtual IPs in the status of any kind of service.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StatusVips {
    vip: Option<StoredVip>,
    vips: Option<Vec<StoredVip>>,
}

#[derive(Deserialize)]
struct StoredVip {
    ip: Option<String>,
}

/// The addresses that the services of a kind have.
pub fn stored(world: &World, kind: Kind) -> impl Iterator<Item = String> {
    let address = move |status: &Json| {
        let status: StatusVips = serde_json::from_str(status.text()).ok()?;
        match kind {
            Kind::MeshExternalService => status.vip?.ip,
            _ => status.vips?.into_iter().next()?.ip,
        }
    };
    world.list(kind).filter_map(move |service| {
        address(&service.status).or_else(|| address(world.status_overlay(&service.key)?))
    })
}

fn parse(address: &str) -> Option<u32> {
    address.parse::<Ipv4Addr>().ok().map(u32::from)
}

fn record_key(range: &str) -> Key {
    Key::new(
        Kind::Config,
        "",
        &format!("ikada-ipam-{}", range.to_lowercase()),
    )
}

impl Allocator {
    /// Without any address.
    fn empty() -> Self {
        Allocator {
            first: 1,
            last: 0,
            next: 1,
            released: BTreeMap::new(),
            reusable: Vec::new(),
            used: BTreeSet::new(),
            given: HashMap::new(),
            exhaustions: 0,
        }
    }
    /// It never had an address to give: its setting cannot be used.
    pub fn is_empty(&self) -> bool {
        self.first > self.last
    }
    /// For an IPv4 CIDR such as `241.0.0.0/8`.
    pub fn new(cidr: &str) -> Result<Self, CidrError> {
        let bad = || CidrError::Invalid {
            cidr: cidr.to_owned(),
        };
        let (address, bits) = cidr.split_once('/').ok_or_else(bad)?;
        let address: Ipv4Addr = address.parse().map_err(|_| bad())?;
        let bits: u32 = bits.parse().ok().filter(|b| *b <= 32).ok_or_else(bad)?;
        let mask = u32::MAX.checked_shl(32 - bits).unwrap_or(0);
        let first = u32::from(address) & mask;
        Ok(Allocator {
            first,
            last: first | !mask,
            next: first,
            released: BTreeMap::new(),
            reusable: Vec::new(),
            used: BTreeSet::new(),
            given: HashMap::new(),
            exhaustions: 0,
        })
    }
    /// Marks an address as taken. False when it lies outside of the CIDR.
    pub fn reserve(&mut self, address: &str) -> bool {
        let Some(a) = parse(address) else {
            return false;
        };
        let inside = (self.first..=self.last).contains(&a);
        if inside {
            self.used.insert(a);
        }
        inside
    }
    /// Another node may have handed out addresses meanwhile: what was given here and is not stored
    /// is not given again.
    pub fn start_over(&mut self, stored: impl Iterator<Item = impl AsRef<str>>) {
        self.given.clear();
        self.released.clear();
        self.reusable.clear();
        for address in stored {
            self.reserve(address.as_ref());
        }
    }
    /// Goes on above every address that is reserved, or that the record of this range knows of.
    pub fn resume(&mut self, world: &World, range: &str) {
        let highest = self.recorded(world, range).max(self.used.last().copied());
        if let Some(highest) = highest {
            self.next = self.next.max(highest.saturating_add(1));
        }
    }
    fn recorded(&self, world: &World, range: &str) -> Option<u32> {
        let record = world.get(&record_key(range))?;
        let highest = parse(record.spec.value()[HIGHEST].as_str()?)?;
        (self.first..=self.last)
            .contains(&highest)
            .then_some(highest)
    }
    /// The record of this range, if the stored one is behind.
    pub fn record(&self, world: &World, range: &str) -> Option<Put> {
        let highest = self.next.checked_sub(1)?;
        if highest < self.first || self.recorded(world, range) >= Some(highest) {
            return None;
        }

        let spec = Json::from_value(&json!({HIGHEST: Ipv4Addr::from(highest).to_string()}));
        Some(Put::new(record_key(range), Labels::new(), spec))
    }
    /// Finds the addresses that no service has any more. `stored` must include the writes of all
    /// earlier plans. It is not read while more than half of the range is new.
    pub fn reclaim(&mut self, stored: impl Iterator<Item = impl AsRef<str>>, now: Instant) {
        if self.is_empty() || self.next - self.first <= (self.last - self.first) / 2 {
            return;
        }

        self.used.clear();
        for address in stored {
            self.reserve(address.as_ref());
        }
        self.released
            .retain(|address, _| !self.used.contains(address));
        for address in (self.first..self.next).filter(|address| !self.used.contains(address)) {
            if self.released.len() >= MAX_RELEASED {
                break;
            }
            self.released.entry(address).or_insert(now);
        }

        let due: BTreeSet<(Instant, u32)> = self
            .released
            .iter()
            .filter(|(_, since)| now.duration_since(**since) >= REUSE_DELAY)
            .map(|(address, since)| (*since, *address))
            .collect();
        self.reusable = due.into_iter().rev().map(|(_, address)| address).collect();
    }
    /// The address of a service that has none yet: the next free one, `None` when the CIDR is used
    /// up.
    pub fn allocate(&mut self, service: &Key) -> Option<String> {
        if let Some(a) = self.given.get(service) {
            self.released.remove(a);
            return Some(Ipv4Addr::from(*a).to_string());
        }
        while self.next <= self.last {
            let candidate = self.next;
            let Some(next) = candidate.checked_add(1) else {
                break;
            };
            self.next = next;
            if self.used.insert(candidate) {
                self.given.insert(service.clone(), candidate);
                return Some(Ipv4Addr::from(candidate).to_string());
            }
        }
        while let Some(candidate) = self.reusable.pop() {
            // Its former service may have come back meanwhile.
            if self.released.remove(&candidate).is_some() {
                self.given.retain(|_, address| *address != candidate);
                self.given.insert(service.clone(), candidate);
                return Some(Ipv4Addr::from(candidate).to_string());
            }
        }
        self.exhaustions += u64::from(!self.is_empty());
        None
    }
    /// Forgets the addresses of services that are gone, once there are far more of them than the
    /// `present` ones.
    pub fn forget_departed(&mut self, present: usize, is_present: impl Fn(&Key) -> bool) {
        if self.given.len() > 2 * present + MAX_DEPARTED {
            self.given.retain(|service, _| is_present(service));
        }
    }
    /// How often the CIDR was found used up since the last call.
    pub fn take_exhaustions(&mut self) -> u64 {
        std::mem::take(&mut self.exhaustions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(n: u32) -> Key {
        Key::new(Kind::MeshService, "m", &format!("s{n}"))
    }

    #[test]
    fn attempts_of_one_service_use_one_address() {
        let mut a = Allocator::new("10.0.0.0/30").unwrap();
        let first = a.allocate(&service(0)).unwrap();
        for _ in 0..100 {
            assert_eq!(a.allocate(&service(0)).unwrap(), first);
        }
        assert_ne!(a.allocate(&service(1)).unwrap(), first);
        a.start_over(["10.0.0.3"].into_iter());
        assert_eq!(
            a.allocate(&service(0)).unwrap(),
            "10.0.0.2",
            "the first one may belong to somebody else by now"
        );
        assert_eq!(a.allocate(&service(1)), None);
        assert_eq!([a.take_exhaustions(), a.take_exhaustions()], [1, 0]);
    }

    #[test]
    fn a_range_that_cannot_be_used_is_the_matter_of_its_kind_alone() {
        let all = |external: &str, multi_zone: &str| {
            let ranges = [
                (Kind::MeshService, "a", "241.0.0.0/8"),
                (Kind::MeshExternalService, "b", external),
                (Kind::MeshMultiZoneService, "c", multi_zone),
            ];
            let mut faults = Vec::new();
            let given = allocators(ranges, &mut faults)
                .map(|mut a| a.allocate(&service(0)).unwrap_or_default());
            (given, faults)
        };
        let (given, faults) = all("fd00:fd02::/64", "243.0.0.0");
        assert_eq!(given, ["241.0.0.0", "", ""]);
        assert!(
            faults[0].starts_with("b: \"fd00:fd02::/64\" is not an IPv4 CIDR")
                && faults[0].ends_with("a MeshExternalService that has no virtual IP gets none")
        );
        assert_eq!(faults.len(), 2);
        let (given, faults) = all("240.0.0.0/7", "240.0.0.0/8");
        assert_eq!(given, ["241.0.0.0", "", "240.0.0.0"]);
        assert!(
            faults.len() == 1 && faults[0].starts_with("b: \"240.0.0.0/7\" overlaps with a."),
            "{faults:?}"
        );
        assert_eq!(
            all("242.0.0.0/8", "242.1.0.0/16").0,
            ["241.0.0.0", "242.0.0.0", ""]
        );
    }

    /// A range whose four addresses were given to the services 0 to 3.
    fn used_up() -> Allocator {
        let mut range = Allocator::new("10.0.0.0/30").unwrap();
        for n in 0..4 {
            range.allocate(&service(n)).unwrap();
        }
        range
    }

    #[test]
    fn the_longest_unused_address_is_reused_after_the_delay() {
        let mut range = used_up();
        let start = Instant::now();
        let kept = ["10.0.0.1", "10.0.0.3"];
        range.reclaim(kept.into_iter().chain(["10.0.0.0"]), start);
        range.reclaim(kept.into_iter(), start + REUSE_DELAY / 2);
        assert_eq!(range.allocate(&service(4)), None);

        range.reclaim(kept.into_iter(), start + REUSE_DELAY * 2);

        assert_eq!(range.allocate(&service(4)).unwrap(), "10.0.0.2");
        assert_eq!(range.allocate(&service(0)).unwrap(), "10.0.0.0");
        assert_eq!(range.allocate(&service(2)), None, "no address is shared");
    }

    #[test]
    fn a_new_leader_does_not_reuse_an_address_at_once() {
        let record = used_up().record(&World::empty(), "r").unwrap();
        let world = crate::testing::apply(&World::empty(), vec![ikada_world::Op::Put(record)]);
        let start = Instant::now();
        let restarted = |cidr| {
            let mut range = Allocator::new(cidr).unwrap();
            range.resume(&world, "r");
            range.reclaim(std::iter::empty::<&str>(), start);
            range
        };

        let mut wide = restarted("10.0.0.0/8");
        assert!(wide.record(&world, "r").is_none());
        assert_eq!(wide.allocate(&service(4)).unwrap(), "10.0.0.4");

        let mut narrow = restarted("10.0.0.0/30");
        assert_eq!(narrow.allocate(&service(4)), None);
        narrow.reclaim(std::iter::empty::<&str>(), start + REUSE_DELAY);
        assert_eq!(narrow.allocate(&service(4)).unwrap(), "10.0.0.0");
    }

    #[test]
    fn upwards_around_what_is_taken() {
        let mut a = Allocator::new("241.0.0.0/8").unwrap();
        assert!(a.reserve("241.0.0.1") && !a.reserve("10.0.0.1") && !a.reserve("x"));
        assert_eq!(
            (
                a.allocate(&service(0)).unwrap(),
                a.allocate(&service(1)).unwrap()
            ),
            ("241.0.0.0".to_owned(), "241.0.0.2".to_owned())
        );
        let mut tiny = Allocator::new("10.0.0.0/31").unwrap();
        assert_eq!(
            (
                tiny.allocate(&service(0)).is_some(),
                tiny.allocate(&service(1)).is_some(),
                tiny.allocate(&service(2))
            ),
            (true, true, None)
        );
        for bad in ["", "10.0.0.0", "10.0.0.0/33", "x/8"] {
            assert!(Allocator::new(bad).is_err(), "{bad}");
        }
        assert!(
            Allocator::new("255.255.255.255/32")
                .unwrap()
                .allocate(&service(0))
                .is_none_or(|v| v == "255.255.255.255")
        );
    }
}
