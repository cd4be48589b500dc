//! On the leader: whether all members have the same state. They do unless a program is wrong or a
//! disk lied, and nothing else would tell.

use crate::{
    collect_status::{Answer, ask_all},
    context::NodeContext,
};
use ikada_raft::Role;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// Time between two comparisons.
const LOOK: Duration = Duration::from_secs(30);

/// An entry after which members had different states.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    index: u64,
    /// Those who differ from most; everybody when there is no majority for anything.
    nodes: Vec<u64>,
}

/// Looks at the newest entry of which at least two can tell, and those before it.
fn difference(answers: &BTreeMap<u64, Answer>) -> Option<Difference> {
    let mut by_index: BTreeMap<u64, BTreeMap<u64, BTreeSet<u64>>> = BTreeMap::new();
    for (id, answer) in answers {
        for mark in answer.iter().flat_map(|(s, _)| &s.digests) {
            by_index
                .entry(mark.index)
                .or_default()
                .entry(mark.digest)
                .or_default()
                .insert(*id);
        }
    }
    let (index, states) = by_index
        .into_iter()
        .rev()
        .find(|(_, states)| states.len() > 1)?;
    let most = states.values().map(BTreeSet::len).max()?;
    let mut leading = states.values().filter(|nodes| nodes.len() == most);
    let right = leading.next().filter(|_| leading.next().is_none());
    let nodes = states
        .values()
        .filter(|nodes| right != Some(nodes))
        .flatten()
        .copied()
        .collect();
    Some(Difference { index, nodes })
}

impl NodeContext {
    /// Compares the states for as long as this node leads.
    pub(crate) async fn run_compare(self: Arc<Self>, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK) => {}
            }
            let status = self.store.status();
            let found = if status.role == Role::Leader && status.members.len() > 1 {
                difference(&ask_all(&self, &status, false).await).map(|d| {
                    let nodes: Vec<String> = d.nodes.iter().map(u64::to_string).collect();
                    let who = if nodes.len() == 1 { "node" } else { "nodes" };
                    format!(
                        "{who} {} had a different state than the other members after entry {}: \
                         save a backup, check versions and disks, and rejoin it with an empty \
                         data directory",
                        nodes.join(", "),
                        d.index
                    )
                })
            } else {
                None
            };
            if let Some(text) = self.store.compared(found) {
                tracing::error!("{text}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        member_error::MemberError,
        proto::{Digest, NodeStatus},
    };

    fn answers(all: &[(u64, &[(u64, u64)])]) -> BTreeMap<u64, Answer> {
        let digests = |marks: &[(u64, u64)]| {
            marks
                .iter()
                .map(|(index, digest)| Digest {
                    index: *index,
                    digest: *digest,
                })
                .collect()
        };
        all.iter()
            .map(|(id, marks)| {
                (
                    *id,
                    Ok((
                        NodeStatus {
                            digests: digests(marks),
                            ..Default::default()
                        },
                        None,
                    )),
                )
            })
            .collect()
    }

    #[test]
    fn the_one_that_differs_is_named() {
        let same = &[(256, 1), (512, 2)][..];
        assert_eq!(
            difference(&answers(&[
                (1, same),
                (2, same),
                (3, &[(512, 2), (768, 3)])
            ])),
            None
        );
        let found = difference(&answers(&[
            (1, same),
            (2, &[(256, 1), (512, 9)]),
            (3, same),
        ]));
        assert_eq!(
            found,
            Some(Difference {
                index: 512,
                nodes: vec![2]
            })
        );
        let found = difference(&answers(&[(1, &[(256, 1), (768, 5)]), (2, &[(256, 7)])]));
        assert_eq!(
            found,
            Some(Difference {
                index: 256,
                nodes: vec![1, 2]
            }),
            "nobody knows who is right"
        );
        // Programs without digests, and members that do not answer.
        let mut silent = answers(&[(1, same), (2, &[])]);
        silent.insert(3, Err(MemberError::other("no answer")));
        assert_eq!(difference(&silent), None);
    }
}
