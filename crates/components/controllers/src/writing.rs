//! Writes the operations of a plan to the store.

use ikada_world::{Op, ProposeError, Replicator};

/// The most operations in one command.
const CHUNK: usize = 500;

/// Writes in few commands: each is small enough for an entry. Operations of different services do
/// not depend on each other; the first failure ends it, and the next plan has what is left. What is
/// too large by itself will not be written by another attempt either: it is left out, and a text
/// for people about it goes to `notes`.
pub async fn write(
    store: &dyn Replicator,
    ops: Vec<Op>,
    notes: &mut Vec<String>,
) -> Result<(), ProposeError> {
    let mut todo: Vec<Vec<Op>> = ops.chunks(CHUNK).rev().map(<[Op]>::to_vec).collect();
    while let Some(mut ops) = todo.pop() {
        let reason = match store.propose_ops(ops.clone()).await {
            Ok(_) => continue,
            Err(ProposeError::TooLarge { .. } | ProposeError::Unreadable(_)) if ops.len() > 1 => {
                let rest = ops.split_off(ops.len() / 2);
                todo.extend([rest, ops]);
                continue;
            }
            Err(ProposeError::TooLarge { limit, .. }) => {
                format!("the new version exceeds {limit} bytes")
            }
            Err(ProposeError::Unreadable(reason)) => reason.to_string(),
            Err(error) => return Err(error),
        };
        for op in &ops {
            notes.push(format!("{} is not updated: {reason}", op.key()));
        }
    }
    Ok(())
}
