//! Sums of fingerprints, by which two sides find where they differ.

/// Resources in a bucket. Each bucket costs 8 bytes; one that differs costs 8 more for each of its
/// resources.
const PER_BUCKET: usize = 64;
pub(super) const MAX_BUCKETS: usize = 1 << 16;

pub(super) fn count_for(resources: usize) -> usize {
    resources.div_ceil(PER_BUCKET).clamp(1, MAX_BUCKETS)
}

pub(super) fn bucket_of(fingerprint: u64, count: usize) -> u32 {
    fingerprint.checked_rem(count as u64).unwrap_or(0) as u32
}

pub(super) fn sums(fingerprints: impl Iterator<Item = u64>, count: usize) -> Vec<u64> {
    let mut sums = vec![0_u64; count];
    for fingerprint in fingerprints {
        if let Some(sum) = sums.get_mut(bucket_of(fingerprint, count) as usize) {
            *sum = sum.wrapping_add(fingerprint);
        }
    }
    sums
}
