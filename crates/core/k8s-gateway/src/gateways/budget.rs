//! Shares the size of a MeshGateway among the namespaces that add to it. Without that, one of them
//! could make the API server reject the whole object.

use crate::Id;
use serde::Serialize;
use std::collections::HashMap;

/// The bytes for the listeners of ListenerSets.
pub(super) const LISTENER_SETS: usize = 384 << 10;
/// The bytes for the host names of TLSRoutes, and the endpoints of UDPRoutes.
pub(super) const STREAM_ROUTES: usize = 256 << 10;
/// The bytes for the backends that are called without the mesh.
pub(super) const DIRECT_BACKENDS: usize = 512 << 10;

pub(super) fn size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |bytes| bytes.len())
}

/// Removes the items that exceed a budget, and returns their sources. `cost` gives an item's source
/// and its bytes. The namespace that has most loses its last items first.
pub(super) fn trim<T>(
    items: &mut Vec<T>,
    budget: usize,
    cost: impl Fn(&T) -> (&Id, usize),
) -> Vec<Id> {
    let costs: Vec<(&Id, usize)> = items.iter().map(cost).collect();
    let mut totals: HashMap<&str, usize> = HashMap::new();
    let mut order = Vec::new();
    for (at, (source, bytes)) in costs.iter().enumerate() {
        let total = totals.entry(&source.namespace).or_default();
        *total += bytes;
        order.push((*total, at));
    }
    order.sort_unstable();
    let mut spent = 0;
    let mut fits = vec![true; items.len()];
    let mut removed = Vec::new();
    for (_, at) in order {
        let (source, bytes) = costs[at];
        spent += bytes;
        if spent > budget {
            fits[at] = false;
            removed.push(source.clone());
        }
    }
    let mut fits = fits.into_iter();
    items.retain(|_| fits.next() == Some(true));
    removed
}

/// Returns what a Gateway's status says of the objects that [`trim`] has removed.
pub(super) fn message(removed: &[Id]) -> Option<String> {
    let first = removed.first()?;
    let count = removed.len();
    Some(format!(
        "the Gateway is full, and leaves out {count} objects, such as the {first}"
    ))
}
