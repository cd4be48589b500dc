//! Stops the nodes of a cluster that a recovery or a restore has replaced.
//!
//! A node only asks, and nobody can tell it to stop. It believes an answer that comes over TLS from
//! a certificate of its own CA, which all clusters of a lineage share. A later cluster counts only
//! at the address of one of the node's members, so a restore elsewhere stops nobody.
//!
//! | The later cluster at a member's address | Result |
//! |---|---|
//! | It was recovered from this one | This node stops |
//! | It was restored while this one had a quorum | This one overrules it. It reads that at the addresses of its predecessor, and stops |
//! | It was restored while this one had none | This node stops |

use crate::{
    AbandonedNode, client::Peer, context::NodeContext, proto::LineageResponse, tls::connect_pinned,
};
use futures::future::join_all;
use ikada_api_types::incarnation::Incarnation;
use ikada_raft::{ClusterId, Lineage};
use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The time between two observations of the quorum.
const TICK: Duration = Duration::from_secs(1);
/// A cluster counts as running if it has no quorum for this long beyond a failover, so that
/// overload is no outage.
const STALL: Duration = Duration::from_secs(10);
/// The time between two rounds of calls while a member is silent.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two rounds of calls to the addresses of predecessors.
const PREDECESSORS_INTERVAL: Duration = Duration::from_secs(5);
/// The addresses of a predecessor are called for so many milliseconds. Later they probably belong
/// to somebody else.
const PREDECESSORS_PERIOD: u64 = 30 * 24 * 3_600_000;
/// The longest call at a node's start, which waits for it.
pub(crate) const FIRST_CALL: Duration = Duration::from_secs(1);
const CALL: Duration = Duration::from_secs(3);
const MAX_ADDRESSES: usize = 64;

/// What a node has observed.
#[derive(Default)]
pub(crate) struct Succession {
    /// The start and the latest time of its contact with a quorum, in milliseconds since 1970. An
    /// election is no interruption.
    quorum: Mutex<Option<(u64, u64)>>,
    pub abandoned: Mutex<Vec<AbandonedNode>>,
}

/// A node that has a certificate of this cluster's CA.
struct Answer {
    address: String,
    is_member_address: bool,
    cluster: ClusterId,
    lineage: LineageResponse,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Stop(String),
    Overrule { cluster: ClusterId, since: u64 },
}

const WAY_OUT: &str = "To rejoin, move the data directory away and run `ikada-cp join` with a new \
                       token. To use this node's data instead, stop the other cluster and run \
                       `ikadactl cluster recover` here";

/// `own` is this node's own answer.
fn judge(cluster: ClusterId, own: &LineageResponse, answers: &[Answer]) -> Option<Verdict> {
    let id = cluster.to_string();
    let related = || {
        answers
            .iter()
            .filter(|answer| answer.lineage.name == own.name)
    };
    // This node may have been down, and the other members know more.
    let members = || {
        related()
            .filter(|answer| answer.cluster == cluster)
            .map(|answer| &answer.lineage)
            .chain([own])
    };
    let since = members().map(|member| member.since).max().unwrap_or(0);
    let mut verdict = None;
    for Answer {
        address,
        is_member_address,
        cluster: other,
        lineage: theirs,
    } in related().filter(|answer| answer.cluster != cluster)
    {
        if theirs.since > since && theirs.overruled.contains(&id) {
            return Some(Verdict::Stop(format!(
                "this node's cluster {id} was restored while the cluster {other} was running, \
                 which answers at {address} and stays in charge. For a test, restore with --copy \
                 on another machine. {WAY_OUT}"
            )));
        }
        let is_recovered = theirs.recovered.contains(&id);
        if !is_member_address || (theirs.since <= since && !is_recovered) {
            continue;
        }
        if is_recovered || !members().any(|member| (1..theirs.since).contains(&member.quorum_since))
        {
            return Some(Verdict::Stop(format!(
                "this node's cluster {id} was replaced by the cluster {other}, which answers at \
                 {address}, so this node does not serve. {WAY_OUT}"
            )));
        }
        verdict = Some(Verdict::Overrule {
            cluster: *other,
            since: theirs.since,
        });
    }
    verdict
}

impl NodeContext {
    fn lineage(&self) -> Lineage {
        Lineage::read(&self.store.world(), self.cluster())
    }

    fn millis(&self) -> u64 {
        u64::try_from(self.now().0 / 1_000_000).unwrap_or(0)
    }

    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        let Lineage {
            name,
            since,
            predecessors,
            ..
        } = self.lineage();
        let lineage = name.or_else(|| Some(hex::encode(&self.first_ca_hash()?[..16])))?;
        Some(Incarnation {
            lineage,
            cluster: self.cluster().to_string(),
            since,
            is_recovery: predecessors.last().is_some_and(|p| p.is_recovered),
        })
    }

    /// Since when this node has been in contact with a quorum, or 0.
    fn observe_quorum(&self) -> u64 {
        let now = self.millis();
        let gap = self.settings.derived().worst_failover + STALL;
        let mut quorum = self.succession.quorum.lock();
        *quorum =
            quorum.filter(|(_, last)| Duration::from_millis(now.saturating_sub(*last)) <= gap);
        if self.store.contact().is_recent() {
            *quorum = Some((quorum.map_or(now, |(since, _)| since), now));
        }
        quorum.map_or(0, |(since, _)| since)
    }

    /// Takes over the longer contact of other members, so that a rolling restart is no
    /// interruption.
    fn inherit_quorum(&self, answers: &[Answer]) {
        let members = answers
            .iter()
            .filter(|answer| answer.cluster == self.cluster())
            .map(|answer| &answer.lineage);
        let earliest = members
            .map(|member| member.quorum_since)
            .filter(|since| *since > 0)
            .min();
        if let Some(((since, _), earliest)) = self.succession.quorum.lock().as_mut().zip(earliest) {
            *since = earliest.min(*since);
        }
    }

    pub(crate) fn own_lineage(&self) -> LineageResponse {
        let Lineage {
            name,
            since,
            predecessors,
            overruled,
            ..
        } = self.lineage();
        let recovered = predecessors
            .into_iter()
            .filter(|p| p.is_recovered)
            .map(|p| p.cluster)
            .collect();
        LineageResponse {
            name: name.unwrap_or_default(),
            since,
            recovered,
            overruled,
            quorum_since: self.observe_quorum(),
        }
    }

    async fn ask_lineage(&self, address: &str, is_member_address: bool) -> Option<Answer> {
        let shown = connect_pinned(
            &*self.net.wire,
            self.clock.clone(),
            None,
            self.tls.ca_hash()?,
            address,
        )
        .await
        .ok()?;
        let lineage = Peer::over(shown.io).await.ok()?.lineage().await.ok()?;
        Some(Answer {
            address: address.to_owned(),
            is_member_address,
            cluster: shown.name.cluster,
            lineage,
        })
    }

    fn predecessor_addresses(&self) -> BTreeSet<String> {
        let recent = self
            .lineage()
            .predecessors
            .into_iter()
            .filter(|p| self.millis().saturating_sub(p.until) < PREDECESSORS_PERIOD);
        let members = self.member_addresses();
        recent
            .flat_map(|p| p.addresses)
            .filter(|address| *address != self.advertise && !members.contains(address))
            .collect()
    }

    fn member_addresses(&self) -> BTreeSet<String> {
        self.other_members()
            .into_iter()
            .map(|member| member.address)
            .filter(|address| !address.is_empty() && *address != self.advertise)
            .collect()
    }

    fn note_abandoned(&self, answers: &[Answer]) {
        let own = self.lineage();
        let is_replaced = |answer: &&Answer| {
            own.predecessors
                .iter()
                .any(|p| p.cluster == answer.cluster.to_string())
        };
        let node = |answer: &Answer| AbandonedNode {
            cluster: answer.cluster.to_string(),
            address: answer.address.clone(),
            has_quorum: answer.lineage.quorum_since > 0,
        };
        let found: Vec<AbandonedNode> = answers.iter().filter(is_replaced).map(node).collect();
        let mut known = self.succession.abandoned.lock();
        found
            .iter()
            .filter(|node| !known.iter().any(|known| known.address == node.address))
            .for_each(|node| tracing::warn!("{node}"));
        *known = found;
    }

    /// Calls the addresses of the predecessors, and with `with_members` those of the members.
    /// Returns why this node has to stop, if it has.
    pub(crate) async fn look_for_successor(
        &self,
        with_members: bool,
        within: Duration,
    ) -> Option<String> {
        let members = self
            .member_addresses()
            .into_iter()
            .filter(|_| with_members)
            .map(|address| (address, true));
        let all = members
            .chain(
                self.predecessor_addresses()
                    .into_iter()
                    .map(|address| (address, false)),
            )
            .take(MAX_ADDRESSES);
        let calls = all.map(|(address, is_member)| async move {
            timeout(within, self.ask_lineage(&address, is_member))
                .await
                .ok()?
        });
        let answers: Vec<Answer> = join_all(calls).await.into_iter().flatten().collect();
        self.note_abandoned(&answers);
        self.inherit_quorum(&answers);
        match judge(self.cluster(), &self.own_lineage(), &answers)? {
            Verdict::Stop(why) => Some(why),
            Verdict::Overrule { cluster, since } => {
                let write = self.propose(vec![Lineage::overrule(
                    &self.store.world(),
                    self.cluster(),
                    cluster,
                    since,
                    self.now(),
                )]);
                if timeout(within, write)
                    .await
                    .is_ok_and(|written| written.is_ok())
                {
                    tracing::warn!(
                        %cluster,
                        "a backup was restored at the address of a member while this cluster was \
                         running; this cluster stays in charge"
                    );
                }
                None
            }
        }
    }

    /// Whether this node hears no leader, or is the leader and does not hear some member.
    fn misses_member(&self) -> bool {
        let is_silent = |m: &ikada_raft::MemberStatus| {
            m.progress
                .is_some_and(|p| p.last_ack.is_none_or(|ago| ago > self.settings.election.1))
        };
        !self.store.contact().is_recent() || self.store.status().members.iter().any(is_silent)
    }

    /// Runs until `stop`, which it cancels itself when this node's cluster was replaced.
    pub(crate) async fn run_succession(self: Arc<Self>, stop: CancellationToken) {
        let observing = async {
            loop {
                self.observe_quorum();
                sleep(TICK).await;
            }
        };
        let looking = async {
            let mut last = Instant::now();
            let mut had_quorum = false;
            loop {
                sleep(MEMBERS_INTERVAL).await;
                let has_quorum = self.observe_quorum() > 0;
                let with_members = self.misses_member() || (has_quorum && !had_quorum);
                had_quorum = has_quorum;
                if with_members || last.elapsed() + TICK >= PREDECESSORS_INTERVAL {
                    last = Instant::now();
                    if let Some(why) = self.look_for_successor(with_members, CALL).await {
                        return why;
                    }
                }
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = observing => {}
            why = looking => self.end(&why, &stop).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId([1; 16]);
    const THEIRS: ClusterId = ClusterId([2; 16]);

    fn answer(cluster: ClusterId, is_member_address: bool, lineage: &LineageResponse) -> Answer {
        Answer {
            address: "h:1".to_owned(),
            is_member_address,
            cluster,
            lineage: lineage.clone(),
        }
    }

    #[test]
    fn a_restore_stops_only_a_cluster_that_was_down_and_whose_address_it_has() {
        let with = |since, quorum_since| LineageResponse {
            since,
            quorum_since,
            ..LineageResponse::default()
        };
        let restored = with(100, 0);
        let recovered = LineageResponse {
            recovered: vec![OURS.to_string()],
            ..with(100, 0)
        };
        let copy = LineageResponse {
            name: "copy-x".to_owned(),
            ..with(100, 0)
        };
        let overruling = LineageResponse {
            overruled: vec![OURS.to_string()],
            ..with(100, 0)
        };
        let down = with(0, 0);
        let returned = with(0, 150);
        let running = with(0, 50);
        for (own, answers, expected) in [
            (&down, vec![answer(THEIRS, true, &restored)], "stop"),
            (&returned, vec![answer(THEIRS, true, &restored)], "stop"),
            (&running, vec![answer(THEIRS, true, &recovered)], "stop"),
            (&running, vec![answer(THEIRS, false, &overruling)], "stop"),
            (&running, vec![answer(THEIRS, true, &restored)], "overrule"),
            (
                &down,
                vec![
                    answer(THEIRS, true, &restored),
                    answer(OURS, true, &running),
                ],
                "overrule",
            ),
            (
                &down,
                vec![
                    answer(THEIRS, true, &restored),
                    answer(OURS, true, &with(101, 0)),
                ],
                "go on",
            ),
            (&down, vec![answer(THEIRS, false, &restored)], "go on"),
            (&down, vec![answer(THEIRS, true, &copy)], "go on"),
            (
                &with(200, 0),
                vec![answer(THEIRS, true, &restored)],
                "go on",
            ),
        ] {
            let found = match judge(OURS, own, &answers) {
                Some(Verdict::Stop(_)) => "stop",
                Some(Verdict::Overrule { .. }) => "overrule",
                None => "go on",
            };
            assert_eq!(
                found,
                expected,
                "{own:?} {:?}",
                answers
                    .iter()
                    .map(|answer| &answer.lineage)
                    .collect::<Vec<_>>()
            );
        }
    }
}
