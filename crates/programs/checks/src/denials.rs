//! Tells which sidecars cannot keep the promise of a denial. They work as they did, so this is a
//! note and not a finding.

use ikada_health::denials::DenialLimit;
use ikada_model::Kind;
use ikada_world::World;
use std::collections::BTreeMap;

/// A note names this many proxies.
const NAMED: usize = 3;

/// Returns one note for each limit that some sidecar has.
pub fn notes_on_denials(world: &World) -> Vec<String> {
    let mut limited = BTreeMap::<DenialLimit, Vec<&str>>::new();
    for proxy in world.list(Kind::Dataplane) {
        if let Some(limit) = DenialLimit::of_programs(world, proxy) {
            limited.entry(limit).or_default().push(proxy.name());
        }
    }

    let note = |(limit, names): (DenialLimit, Vec<&str>)| {
        let first = names[..names.len().min(NAMED)].join(", ");
        format!("Some proxies ({}, such as {first}) {limit}.", names.len())
    };
    limited.into_iter().map(note).collect()
}
