//! The functions `graph.*`. A graph is an object with the neighbours of each node.

use super::args::{Args, Outcome, array, items, limit_items, set};
use crate::evaluator::value::Value;
use std::collections::BTreeSet;

pub(super) fn reachable(args: Args<'_>) -> Outcome {
    let graph = args.object(0)?;
    let mut pending = args.items(1)?;
    let mut reached = BTreeSet::new();
    while let Some(node) = pending.pop() {
        if let Some(neighbours) = graph.get(node)
            && reached.insert(node)
        {
            pending.extend(items(neighbours).unwrap_or_default());
        }
    }
    Ok(set(reached.into_iter().cloned()))
}

/// A path ends at a node without neighbours, before an unknown node, and before it would repeat a
/// node. As in OPA, only an edge from the first node to itself is followed once.
pub(super) fn reachable_paths(args: Args<'_>) -> Outcome {
    let graph = args.object(0)?;
    let roots = args.items(1)?.into_iter();
    let roots = roots.filter(|root| graph.contains_key(root));
    let mut pending = Vec::from_iter(roots.map(|root| vec![root]));
    let mut paths: BTreeSet<Value> = BTreeSet::new();
    while let Some(path) = pending.pop() {
        let neighbours = path.last().and_then(|last| items(graph.get(last)?).ok());
        let neighbours = neighbours.unwrap_or_default();
        let mut ends = neighbours.is_empty();
        for next in neighbours {
            if graph.contains_key(next) && (path.len() == 1 || !path.contains(&next)) {
                pending.push([&path[..], &[next]].concat());
            } else {
                ends = true;
            }
        }
        if ends {
            paths.insert(array(path.into_iter().cloned()));
            limit_items(paths.len() as u128)?;
        }
    }
    Ok(paths.into())
}
