//! Limits the size of the store, which every node holds in memory.
//!
//! The node that receives a write decides before it proposes it. Applying an entry never asks, so
//! all releases apply the same log alike, and a store above its quota opens. The control plane's
//! own writes and those of proxies count towards the size, but are never rejected.
//!
//! A full store must not keep anybody from closing access, so such writes have a reserve. It counts
//! from the moment at which this node finds the store above its quota, however far above that is.

use crate::{
    Op, Put, World,
    size::{estimate, resource_size},
};
use ikada_model::{Json, Key, Kind, Resource};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// The reserve is one part in this many of the quota, and at least [`MIN_RESERVE_BYTES`].
const RESERVE_SHARE: u64 = 8;
const MIN_RESERVE_BYTES: u64 = 4 << 20;
/// Only a denial of at most this size may use the second half of the reserve.
const SMALL_DENIAL_BYTES: u64 = 256 << 10;
/// The most that a [`WriteClass::Renewal`] adds.
const RENEWAL_BYTES: u64 = 8 << 10;

/// A write does not fit. The text does not change with the store's size, because it is reported
/// again whenever it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the write would exceed the store's quota of {} MiB: delete resources that are not needed, or \
     give all nodes more memory or a higher store.quotaBytes",
    .limit.div_ceil(1 << 20)
)]
pub struct QuotaExceeded {
    /// The quota in bytes.
    pub limit: u64,
}

/// How much of the reserve a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteClass {
    /// Nothing.
    Data,
    /// Nothing, but the store may exceed its quota by half as much. A stored Secret or Dataplane
    /// is replaced, as by a renewed certificate that is a little longer.
    Renewal,
    /// Half of it. The write may close access, as a narrower permission or a new key does.
    Protection,
    /// Three quarters of it. A new permission only denies.
    NewDenial,
    /// All of it. Tokens are revoked, or a stored permission is replaced by one with a denial.
    Denial,
}

fn is_token_secret(key: &Key, purpose: &str) -> bool {
    ["user-token-", "zone-token-", "dataplane-token-"]
        .iter()
        .filter_map(|holder| key.name.strip_prefix(holder))
        .any(|rest| rest.starts_with(purpose))
}

/// Whether a write of this resource can close access.
pub(crate) fn is_protective(key: &Key) -> bool {
    match key.kind {
        Kind::Mesh | Kind::Zone => true,
        Kind::Secret | Kind::GlobalSecret => {
            let after_mesh = key.name.strip_prefix(&*key.mesh);
            after_mesh.is_some_and(|rest| rest.starts_with(".ca-"))
                || is_token_secret(key, "revocations")
                || is_token_secret(key, "signing-")
        }
        kind => kind.is_security_policy(),
    }
}

/// Whether the spec of a MeshTrafficPermission denies any client.
pub fn has_denial(spec: &Json) -> bool {
    // The text is canonical, and a quote within a string is escaped.
    spec.text().contains(r#""deny":[{"#) || spec.text().contains(r#""action":"Deny""#)
}

impl WriteClass {
    fn of(put: &Put, exists: bool) -> WriteClass {
        let text = put.spec.text();
        let allows = || text.contains(r#"{"allow"#) || text.contains(r#""action":"Allow"#);
        let is_data = !is_protective(&put.key);
        match put.key.kind {
            Kind::Secret | Kind::GlobalSecret | Kind::Dataplane if is_data && exists => {
                WriteClass::Renewal
            }
            _ if is_data => WriteClass::Data,
            Kind::MeshTrafficPermission if has_denial(&put.spec) => match (exists, allows()) {
                (true, _) => WriteClass::Denial,
                (false, false) => WriteClass::NewDenial,
                (false, true) => WriteClass::Protection,
            },
            Kind::Secret | Kind::GlobalSecret if is_token_secret(&put.key, "revocations") => {
                WriteClass::Denial
            }
            Kind::MeshTrafficPermission | Kind::Mesh | Kind::Zone if !exists => WriteClass::Data,
            _ => WriteClass::Protection,
        }
    }
}

/// What a write adds to the store.
#[derive(Clone, Copy, Debug)]
pub struct StoreGrowth {
    bytes: u64,
    class: WriteClass,
}

fn size_after(put: &Put, stored: Option<&Resource>) -> u64 {
    let status = put.status.as_ref().or(stored.map(|stored| &stored.status));
    estimate(put.key.kind, &put.labels, &put.spec, status)
}

impl StoreGrowth {
    /// That of a write which always fits.
    pub const NONE: StoreGrowth = StoreGrowth {
        bytes: 0,
        class: WriteClass::Data,
    };

    /// Whether the write may close access.
    pub fn is_protective(self) -> bool {
        self.class >= WriteClass::Protection
    }

    /// That of one command. What it deletes makes up for the data that it adds.
    pub fn of(world: &World, ops: &[Op]) -> StoreGrowth {
        let mut last_writes = BTreeMap::new();
        // A Config is a record of the control plane, such as the session of a login.
        for op in ops.iter().filter(|op| op.key().kind != Kind::Config) {
            match op {
                Op::Put(put) => last_writes.insert(&put.key, Some(put)),
                Op::Delete { key, .. } => last_writes.insert(key, None),
                Op::Require { .. } | Op::Status { .. } => None,
            };
        }

        let mut freed = 0;
        let mut added = BTreeMap::<WriteClass, u64>::new();
        for (key, put) in last_writes {
            let stored = world.get(key).map(|stored| &**stored);
            let before = stored.map_or(0, resource_size);
            let after = put.map_or(0, |put| size_after(put, stored));
            freed += before.saturating_sub(after);
            if let Some(put) = put {
                let class = WriteClass::of(put, stored.is_some());
                *added.entry(class).or_default() += after.saturating_sub(before);
            }
        }

        // The lowest class that the freed bytes do not cover decides for the whole command.
        let bytes = added.values().sum::<u64>().saturating_sub(freed);
        for (class, added) in added {
            if added > freed {
                return StoreGrowth { bytes, class };
            }
            freed -= added;
        }
        StoreGrowth::NONE
    }
}

/// What may still be added to one world. The default has no limit.
#[derive(Clone, Copy, Debug)]
pub struct QuotaBudget {
    limit: u64,
    size: u64,
    reserve_used: u64,
}

impl Default for QuotaBudget {
    fn default() -> Self {
        QuotaBudget {
            limit: u64::MAX,
            size: 0,
            reserve_used: 0,
        }
    }
}

impl QuotaBudget {
    /// Takes the bytes of a write, if it fits.
    pub fn take(&mut self, StoreGrowth { bytes, class }: StoreGrowth) -> Result<(), QuotaExceeded> {
        let reserve = (self.limit / RESERVE_SHARE).max(MIN_RESERVE_BYTES);
        let ceiling = if class == WriteClass::Renewal && bytes <= RENEWAL_BYTES {
            self.limit.saturating_add(reserve / 2)
        } else {
            self.limit
        };

        if bytes > ceiling.saturating_sub(self.size) {
            let usable = match class {
                WriteClass::Data | WriteClass::Renewal => 0,
                WriteClass::NewDenial if bytes <= SMALL_DENIAL_BYTES => reserve / 4 * 3,
                WriteClass::Denial if bytes <= SMALL_DENIAL_BYTES => reserve,
                WriteClass::Denial | WriteClass::NewDenial | WriteClass::Protection => reserve / 2,
            };
            if self.reserve_used + bytes > usable {
                return Err(QuotaExceeded { limit: self.limit });
            }
            self.reserve_used += bytes;
        }
        self.size += bytes;
        Ok(())
    }
}

/// The quota as one node enforces it.
#[derive(Debug)]
pub struct Quota(Mutex<QuotaState>);

#[derive(Debug)]
struct QuotaState {
    limit: u64,
    /// The size of the protective resources when the store was found above the limit.
    reserve_start: Option<u64>,
    /// The bytes of the writes that are being proposed, and their part in the reserve.
    pending: u64,
    pending_reserve: u64,
}

impl QuotaState {
    fn budget(&mut self, world: &World) -> QuotaBudget {
        let protective = world.size.protective;
        let start = if world.size() > self.limit {
            *self.reserve_start.get_or_insert(protective)
        } else {
            self.reserve_start = None;
            protective
        };
        QuotaBudget {
            limit: self.limit,
            size: world.size() + self.pending,
            reserve_used: protective.saturating_sub(start) + self.pending_reserve,
        }
    }
}

impl Quota {
    /// Admits everything until it is given a limit.
    pub const fn unlimited() -> Quota {
        Quota(Mutex::new(QuotaState {
            limit: u64::MAX,
            reserve_start: None,
            pending: 0,
            pending_reserve: 0,
        }))
    }

    fn state(&self) -> MutexGuard<'_, QuotaState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The most that [`World::size`] may reach by users' data, in bytes.
    pub fn limit(&self) -> Option<u64> {
        Some(self.state().limit).filter(|limit| *limit != u64::MAX)
    }

    /// Applies to the writes that are admitted from now on.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.state().limit = bytes.unwrap_or(u64::MAX);
    }

    /// For a writer that leaves out the resources that do not fit.
    pub fn budget(&self, world: &World) -> QuotaBudget {
        self.state().budget(world)
    }

    /// Whether a command would be admitted now.
    pub fn check(&self, world: &World, ops: &[Op]) -> Result<(), QuotaExceeded> {
        self.budget(world).take(StoreGrowth::of(world, ops))
    }

    /// Admits a command. Keep the result until the proposal has its outcome, so that concurrent
    /// writes cannot take the same bytes.
    pub fn admit(&self, world: &World, ops: &[Op]) -> Result<QuotaPermit<'_>, QuotaExceeded> {
        let growth = StoreGrowth::of(world, ops);
        let mut state = self.state();
        let before = state.budget(world);
        let mut after = before;
        after.take(growth)?;

        let reserve = after.reserve_used - before.reserve_used;
        state.pending += growth.bytes;
        state.pending_reserve += reserve;
        Ok(QuotaPermit {
            quota: self,
            bytes: growth.bytes,
            reserve,
        })
    }
}

/// The bytes of a write that is being proposed.
#[derive(Debug)]
pub struct QuotaPermit<'a> {
    quota: &'a Quota,
    bytes: u64,
    reserve: u64,
}

impl Drop for QuotaPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.quota.state();
        state.pending -= self.bytes;
        state.pending_reserve -= self.reserve;
    }
}

#[cfg(test)]
mod tests;
