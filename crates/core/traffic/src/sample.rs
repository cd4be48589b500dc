//! Chooses the proxies whose statistics are read.

use crate::directory::{Directory, Proxy};
use std::collections::BTreeMap;

/// Chooses among the connected proxies, by their index in the directory. Each service gets the same
/// number, as far as it has them, so that the total stays within `budget`. If there are more
/// services than that, each gets one proxy, up to `limit`.
///
/// Within a service, a lower `rank` wins, and proxies that differ in their tags come before further
/// equal ones.
pub fn sample(
    directory: &Directory,
    is_online: &[bool],
    rank: impl Fn(&Proxy) -> u8,
    budget: usize,
    limit: usize,
) -> Vec<usize> {
    let mut candidates: Vec<(u8, usize)> = (0..directory.proxies.len())
        .filter(|i| is_online[*i])
        .map(|i| (rank(&directory.proxies[i]), i))
        .collect();
    candidates.sort_unstable();
    let mut equal: BTreeMap<(usize, u64), usize> = BTreeMap::new();
    let mut services: BTreeMap<usize, Vec<(u8, usize, usize)>> = BTreeMap::new();
    for (rank, index) in candidates {
        let proxy = &directory.proxies[index];
        let earlier = equal.entry((proxy.node, proxy.variant)).or_default();
        services
            .entry(proxy.node)
            .or_default()
            .push((rank, *earlier, index));
        *earlier += 1;
    }
    let total = |each: usize| {
        services
            .values()
            .map(|proxies| proxies.len().min(each))
            .sum::<usize>()
    };
    let largest = services.values().map(Vec::len).max().unwrap_or_default();
    let each = (1..=largest)
        .take_while(|each| total(*each) <= budget)
        .last()
        .unwrap_or(1);
    let chosen = services.into_values().flat_map(|mut proxies| {
        proxies.sort_unstable();
        proxies.into_iter().take(each).map(|(.., index)| index)
    });
    chosen.take(limit).collect()
}
