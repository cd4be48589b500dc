//! What the store takes from outside besides the disk: time and randomness. A simulation replaces
//! both.

use ikada_model::Timestamp;
use std::time::{SystemTime, UNIX_EPOCH};

/// The wall clock that a leader stamps into entries, and that members compare.
pub trait Clock: Send + Sync + 'static {
    /// Now.
    fn now(&self) -> Timestamp;
}

/// The clock of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        let nanos = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |d| d.as_nanos());
        Timestamp(i64::try_from(nanos).unwrap_or(i64::MAX))
    }
}

/// Source of cluster ids, idempotency keys, salts and join tokens.
pub trait Randomness: Send + Sync + 'static {
    /// Sixteen random bytes, never the same twice.
    fn bytes16(&self) -> [u8; 16];
}

/// Random numbers of the cryptographic library, which the operating system seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsRandomness;

impl Randomness for OsRandomness {
    fn bytes16(&self) -> [u8; 16] {
        ikada_pki::random()
    }
}

/// Sixteen random bytes as a version 4 UUID.
pub(crate) fn uuid_v4(randomness: &dyn Randomness) -> [u8; 16] {
    let mut bytes = randomness.bytes16();
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    bytes
}

/// A version 7 UUID, which has the milliseconds of `now` and then 74 random bits.
///
/// The world keeps the outcomes of commands in a tree by their ids. Ids in the order of time are
/// added and removed at its two ends, whereas each random one makes every node copy another path.
pub(crate) fn uuid_v7(now: Timestamp, randomness: &dyn Randomness) -> [u8; 16] {
    let mut bytes = uuid_v4(randomness);
    let millis = (now.0 / 1_000_000).to_be_bytes();
    bytes[..6].copy_from_slice(&millis[2..]);
    bytes[6] = (bytes[6] & 0x0f) | 0x70;
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn ids_sort_by_time_and_differ_while_the_clock_stands() {
        let id_at = |millis| uuid_v7(Timestamp::from_millis(millis), &OsRandomness);

        assert!((0..1000).map(id_at).is_sorted());
        assert_eq!(BTreeSet::from([7; 1000].map(id_at)).len(), 1000);
    }
}
