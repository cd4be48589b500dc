//! Derives the store's quota from the memory that this process may use.

const MIB: u64 = 1 << 20;
/// What a node needs with an empty store, including its buffers for writes.
const BASE_BYTES: u64 = 64 * MIB;
const MIN_QUOTA_BYTES: u64 = 16 * MIB;
/// A node with a lower default quota keeps no state cache.
const MIN_QUOTA_FOR_CACHE: u64 = 128 * MIB;

/// The default quota in bytes, or `None` if no limit of the memory can be read.
pub fn current() -> Option<u64> {
    crate::memory::limit().map(for_memory)
}

/// The state cache only speeds up a start, so it gives way to the store.
pub fn has_room_for_cache(store_size: u64) -> bool {
    current().is_none_or(|quota| quota >= MIN_QUOTA_FOR_CACHE && store_size <= quota / 2)
}

/// Leaves a quarter for the quota's reserve, for proxies and for requests.
fn for_memory(bytes: u64) -> u64 {
    let mebibytes = bytes.saturating_sub(BASE_BYTES) / MIB;
    (mebibytes * 3 / 4 * MIB).max(MIN_QUOTA_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_that_of_the_manual() {
        let quotas = [0, 256, 1024, 2048].map(|memory| for_memory(memory * MIB) / MIB);

        assert_eq!(quotas, [16, 144, 720, 1488]);
        assert!(current().is_some());
    }
}
