//! Allocation of virtual IPs.
//!
//! Clients and proxies keep addresses for longer than the store does, which a restore takes back in
//! time. So the address of a service follows from its mesh and its name, and not from the order in
//! which services appear. A service that the store has lost gets the same address again, and
//! another gets it only if their hashes meet.

use ikada_model::{Json, Key, Kind};
use ikada_pki::sha256;
use ikada_world::World;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::{HashMap, HashSet},
    net::Ipv4Addr,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

/// The addresses of at least so many deleted services are kept from others.
const MAX_DEPARTED: usize = 10_000;
/// How long an address is unused before another service gets it. It is twice the TTL of the
/// proxies' DNS answers.
const REUSE_DELAY: Duration = Duration::from_secs(60);
/// New addresses come from the first /8 of a wider CIDR. The default of legacy services,
/// `240.0.0.0/4`, also has the other kinds' ranges and the broadcast address.
const MAX_ADDRESSES: u32 = 1 << 24;
/// After this many hashes that lead to taken addresses, the search goes upwards from the last one.
const HASH_ATTEMPTS: u32 = 16;

/// Hands out the addresses of one CIDR.
///
/// A client may have cached the address of a deleted service. If this node has seen that service,
/// its address is reused only when the range has no other, after [`REUSE_DELAY`], and the longest
/// unused one first.
#[derive(Clone, Debug)]
pub struct Allocator {
    cidr: RangeInclusive<u32>,
    /// How many addresses from the start of the CIDR may be handed out.
    size: u32,
    /// The ranges among those that belong to other kinds of service.
    excluded: Vec<RangeInclusive<u32>>,
    holders: HashMap<u32, Holder>,
    /// The latest address of each service in `holders`.
    addresses: HashMap<Key, u32>,
    /// The addresses that may be reused, with the longest unused one last.
    reusable: Vec<u32>,
    /// How many addresses were in use at the last count.
    in_use: usize,
    /// The services that found the CIDR used up.
    exhaustions: u64,
}

/// The service that has an address, or had it last.
#[derive(Clone, Debug)]
struct Holder {
    service: Key,
    unused_since: Option<Instant>,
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
    let mut good: Vec<(&str, RangeInclusive<u32>)> = Vec::new();
    ranges.map(|(kind, setting, cidr)| {
        let found = Allocator::new(cidr).and_then(|a| {
            match good
                .iter()
                .find(|(_, other)| other.start() <= a.cidr.end() && a.cidr.start() <= other.end())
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
                good.push((setting, allocator.cidr.clone()));
                allocator
            }
            Err(e) => {
                faults.push(format!(
                    "{setting}: {e}. Until this is fixed, a {kind} that has no virtual IP gets \
                     none"
                ));
                Allocator::of(0..=0, 0)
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

/// The services of a kind that have an address, with that address.
pub fn stored(world: &World, kind: Kind) -> impl Iterator<Item = (Key, String)> {
    let address = move |status: &Json| {
        let status: StatusVips = serde_json::from_str(status.text()).ok()?;
        match kind {
            Kind::MeshExternalService => status.vip?.ip,
            _ => status.vips?.into_iter().next()?.ip,
        }
    };
    world.list(kind).filter_map(move |service| {
        let found =
            address(&service.status).or_else(|| address(world.status_overlay(&service.key)?))?;
        Some((service.key.clone(), found))
    })
}

fn parse(address: &str) -> Option<u32> {
    address.parse::<Ipv4Addr>().ok().map(u32::from)
}

/// A release that computed this differently would give lost services other addresses.
fn hash(service: &Key, attempt: u32) -> u32 {
    let input = format!("{attempt}/{}/{}", service.mesh, service.name);
    let [a, b, c, d, ..] = sha256(input.as_bytes());
    u32::from_be_bytes([a, b, c, d])
}

impl Allocator {
    fn of(cidr: RangeInclusive<u32>, size: u32) -> Self {
        Allocator {
            cidr,
            size,
            excluded: Vec::new(),
            holders: HashMap::new(),
            addresses: HashMap::new(),
            reusable: Vec::new(),
            in_use: 0,
            exhaustions: 0,
        }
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
        let size = (!mask).min(MAX_ADDRESSES - 1) + 1;
        Ok(Allocator::of(first..=(first | !mask), size))
    }

    /// Leaves out the range of another kind of service, unless no address would remain.
    pub fn exclude(&mut self, other: &Allocator) {
        if !other.is_empty() && other.size < self.size && self.may_hand_out(*other.cidr.start()) {
            self.excluded.push(other.cidr.clone());
        }
    }

    /// It never had an address to give: its setting cannot be used.
    pub fn is_empty(&self) -> bool {
        self.size == 0
    }

    /// Whether an address lies in the CIDR.
    pub fn contains(&self, address: &str) -> bool {
        parse(address).is_some_and(|address| self.cidr.contains(&address))
    }

    fn may_hand_out(&self, address: u32) -> bool {
        address.wrapping_sub(*self.cidr.start()) < self.size
            && !self.excluded.iter().any(|range| range.contains(&address))
    }

    fn capacity(&self) -> usize {
        let sizes = self.excluded.iter().map(|it| it.end() - it.start() + 1);
        self.size.saturating_sub(sizes.sum()) as usize
    }

    /// Notes the addresses that services have, which another node or an import may have given.
    pub fn reserve(&mut self, stored: impl Iterator<Item = (Key, impl AsRef<str>)>) {
        for (service, address) in stored {
            if let Some(address) = parse(address.as_ref())
                && self.may_hand_out(address)
            {
                self.assign(address, service);
            }
        }
    }

    fn assign(&mut self, address: u32, service: Key) {
        self.free(address);
        self.addresses.insert(service.clone(), address);
        let holder = Holder {
            service,
            unused_since: None,
        };
        self.holders.insert(address, holder);
    }

    fn free(&mut self, address: u32) {
        if let Some(holder) = self.holders.remove(&address)
            && self.addresses.get(&holder.service) == Some(&address)
        {
            self.addresses.remove(&holder.service);
        }
    }

    /// Finds the addresses that no service has any more. `stored` must include the writes of all
    /// earlier plans. It is read only if half of the range is taken, or many addresses are new.
    pub fn reclaim(&mut self, stored: impl Iterator<Item = impl AsRef<str>>, now: Instant) {
        let threshold = (self.capacity() / 2).min(self.in_use + 2 * MAX_DEPARTED);
        if self.holders.len() <= threshold {
            return;
        }

        let in_use: HashSet<u32> = stored.filter_map(|it| parse(it.as_ref())).collect();
        self.in_use = in_use.len();
        let mut due = Vec::new();
        for (address, holder) in &mut self.holders {
            if in_use.contains(address) {
                holder.unused_since = None;
                continue;
            }
            let since = *holder.unused_since.get_or_insert(now);
            if now.duration_since(since) >= REUSE_DELAY {
                due.push((since, *address));
            }
        }

        due.sort_unstable();
        self.reusable = due.into_iter().rev().map(|(_, address)| address).collect();
        let kept = self.reusable.len().min(MAX_DEPARTED);
        for forgotten in self.reusable.split_off(kept) {
            self.free(forgotten);
        }
    }

    /// The address of a service that has none in the store, or `None` when the CIDR is used up.
    pub fn allocate(&mut self, service: &Key) -> Option<String> {
        let found = self.addresses.get(service).copied();
        let found = found.or_else(|| self.find_free(service));
        let Some(address) = found.or_else(|| self.take_reusable()) else {
            self.exhaustions += u64::from(!self.is_empty());
            return None;
        };

        self.assign(address, service.clone());
        Some(Ipv4Addr::from(address).to_string())
    }

    fn find_free(&self, service: &Key) -> Option<u32> {
        if self.holders.len() >= self.capacity() {
            return None;
        }

        let hashed = (0..HASH_ATTEMPTS).map(|attempt| hash(service, attempt));
        let start = hash(service, HASH_ATTEMPTS);
        let upwards = (0..self.size).map(|step| start.wrapping_add(step));
        hashed
            .chain(upwards)
            .map(|number| self.cidr.start() + number % self.size)
            .find(|address| self.may_hand_out(*address) && !self.holders.contains_key(address))
    }

    fn take_reusable(&mut self) -> Option<u32> {
        // Its former service may have come back meanwhile.
        std::iter::from_fn(|| self.reusable.pop()).find(|address| {
            let holder = self.holders.get(address);
            holder.is_some_and(|holder| holder.unused_since.is_some())
        })
    }

    /// The list `vips` for the status of a MeshService, with the address of its `stored` status or
    /// else a new one.
    pub fn keep_or_allocate(
        &mut self,
        service: &Key,
        stored: &Value,
        notes: &mut Vec<String>,
    ) -> Option<Value> {
        let kept = stored["vips"][0]["ip"].as_str().map(str::to_owned);
        let ip = kept.or_else(|| self.allocate(service));

        if ip.is_none() && !self.is_empty() {
            notes.push(format!(
                "no virtual IP is left for {service}: widen ipam.meshService.cidr"
            ));
        }
        ip.map(|ip| json!([{ "ip": ip }]))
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

    fn allocate_all(
        range: &mut Allocator,
        services: impl Iterator<Item = u32>,
    ) -> HashMap<u32, String> {
        services
            .map(|n| (n, range.allocate(&service(n)).unwrap()))
            .collect()
    }

    #[test]
    fn after_each_restore_a_lost_service_gets_its_address_and_a_new_one_gets_another() {
        let new_range = || Allocator::new("241.0.0.0/8").unwrap();
        let before = allocate_all(&mut new_range(), 0..200);

        for newcomers in [200..250, 250..300] {
            let mut restored = new_range();
            restored.reserve((0..100).map(|n| (service(n), &before[&n])));
            let new = allocate_all(&mut restored, newcomers);
            let returned = allocate_all(&mut restored, (100..200).rev());

            assert!(returned.iter().all(|(n, address)| before[n] == *address));
            assert!(
                new.values()
                    .all(|new| before.values().all(|old| old != new))
            );
        }
    }

    #[test]
    fn the_address_of_a_name_is_the_same_in_every_release() {
        let mut range = Allocator::new("241.0.0.0/8").unwrap();
        assert_eq!(range.allocate(&service(0)).unwrap(), "241.34.113.19");
    }

    #[test]
    fn a_service_keeps_its_address_until_another_is_stored_with_it() {
        let mut range = Allocator::new("10.0.0.0/31").unwrap();
        let first = range.allocate(&service(0)).unwrap();
        assert_eq!(range.allocate(&service(0)).unwrap(), first);

        range.reserve([(service(1), &first)].into_iter());

        assert_ne!(range.allocate(&service(0)).unwrap(), first);
        assert_eq!(range.allocate(&service(2)), None);
        assert_eq!([range.take_exhaustions(), range.take_exhaustions()], [1, 0]);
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
                .map(|mut a| a.allocate(&service(0)).unwrap_or_default())
                .map(|address| address.split('.').next().unwrap().to_owned());
            (given, faults)
        };
        let (given, faults) = all("fd00:fd02::/64", "243.0.0.0");
        assert_eq!(given, ["241", "", ""]);
        assert!(
            faults[0].starts_with("b: \"fd00:fd02::/64\" is not an IPv4 CIDR")
                && faults[0].ends_with("a MeshExternalService that has no virtual IP gets none")
        );
        assert_eq!(faults.len(), 2);
        let (given, faults) = all("240.0.0.0/7", "240.0.0.0/8");
        assert_eq!(given, ["241", "", "240"]);
        assert!(
            faults.len() == 1 && faults[0].starts_with("b: \"240.0.0.0/7\" overlaps with a."),
            "{faults:?}"
        );
        assert_eq!(all("242.0.0.0/8", "242.1.0.0/16").0, ["241", "242", ""]);
    }

    #[test]
    fn the_longest_unused_address_is_reused_after_the_delay() {
        let mut range = Allocator::new("10.0.0.0/30").unwrap();
        let given = allocate_all(&mut range, 0..4);
        let start = Instant::now();
        let kept = [&given[&1], &given[&3]];
        range.reclaim(kept.into_iter().chain([&given[&0]]), start);
        range.reclaim(kept.into_iter(), start + REUSE_DELAY / 2);
        assert_eq!(range.allocate(&service(4)), None);

        range.reclaim(kept.into_iter(), start + REUSE_DELAY * 2);

        assert_eq!(range.allocate(&service(4)).unwrap(), given[&2]);
        assert_eq!(range.allocate(&service(0)).unwrap(), given[&0]);
        assert_eq!(range.allocate(&service(2)), None, "no address is shared");
    }

    #[test]
    fn only_so_many_deleted_services_are_remembered() {
        let mut range = Allocator::new("241.0.0.0/8").unwrap();
        let given = allocate_all(&mut range, 0..25_000);
        let start = Instant::now();

        for now in [start, start + REUSE_DELAY] {
            range.reclaim([&given[&0]].into_iter(), now);
        }

        assert_eq!(range.holders.len(), 1 + MAX_DEPARTED);
        assert_eq!(range.addresses.len(), 1 + MAX_DEPARTED);
    }

    #[test]
    fn every_address_is_given_once_except_those_of_another_kind() {
        let mut range = Allocator::new("10.0.0.0/24").unwrap();
        for other in ["10.0.0.64/26", "10.0.1.0/26", "10.0.0.0/8"] {
            range.exclude(&Allocator::new(other).unwrap());
        }

        let given = allocate_all(&mut range, 0..192);

        let expected = (0..64).chain(128..256).map(|n| format!("10.0.0.{n}"));
        assert_eq!(
            given.into_values().collect::<HashSet<_>>(),
            expected.collect()
        );
        assert_eq!(range.allocate(&service(192)), None);
    }

    #[test]
    fn a_wide_range_keeps_all_its_addresses_and_gives_those_of_its_start() {
        let mut range = Allocator::new("240.0.0.0/4").unwrap();
        assert!(range.contains("250.0.0.1"));
        assert!(!range.contains("10.0.0.1"));

        let given = allocate_all(&mut range, 0..100);

        assert!(given.values().all(|address| address.starts_with("240.")));
    }

    #[test]
    fn a_cidr_is_parsed_strictly() {
        for bad in ["", "10.0.0.0", "10.0.0.0/33", "x/8"] {
            assert!(Allocator::new(bad).is_err(), "{bad}");
        }
        for edge in ["0.0.0.0/0", "255.255.255.255/32"] {
            let mut range = Allocator::new(edge).unwrap();
            assert!(range.allocate(&service(0)).is_some(), "{edge}");
        }
    }
}
