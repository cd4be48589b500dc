//! Each node calls every other member every few seconds, on a new connection.
//!
//! Raft keeps its connections open, so a port that accepts no new ones would otherwise show only at
//! the next restart. The answers also give the metrics a status without waiting. Raft does not
//! act on the results, but they can delay a removal or an eviction.

use crate::{
    ClusterNode, ClusterStatus,
    collect_status::{Answer, ask, latest_status},
    context::NodeContext,
    proto::FailedProbe,
};
use futures::future::join_all;
use ikada_raft::Member;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The time between two rounds while all is well.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same after a failure or an election.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Nobody waits for a probe, so a busy member gets more time than `cluster status` gives it.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure is reported once so many probes in a row have failed, over at least so long.
const MIN_FAILURES: u32 = 3;
const MIN_FAILING_TIME: Duration = Duration::from_secs(10);
/// A starved member answers in time now and then, so a slow link stays reported until so many
/// answers in a row have come in time.
const MIN_TIMELY_ANSWERS: u32 = 3;

/// The probes of one port that have failed since the last success.
#[derive(Default)]
struct FailureStreak {
    count: u32,
    since: Option<Instant>,
    /// The latest error, once the streak is long enough.
    reported: Option<String>,
}

impl FailureStreak {
    fn record(&mut self, error: Option<String>) {
        if error.is_none() {
            *self = FailureStreak::default();
            return;
        }

        self.count = self.count.saturating_add(1);
        let since = *self.since.get_or_insert_with(Instant::now);
        if self.count >= MIN_FAILURES && since.elapsed() >= MIN_FAILING_TIME {
            self.reported = error;
        }
    }
}

#[derive(Default)]
struct ProbedMember {
    answer: Option<Answer>,
    link: FailureStreak,
    /// How many timely answers must still come before the report of a slow link ends.
    missing_timely_answers: u32,
    client_port: FailureStreak,
    /// Where its port for proxies or zones has last accepted a connection.
    open_client_address: Option<String>,
}

/// A heartbeat times out after 3/4 of its interval, so a slower link cannot carry a quorum.
fn is_late(round_trip: Duration, heartbeat: Duration) -> bool {
    round_trip > heartbeat * 3 / 4
}

impl ProbedMember {
    fn record_answer(&mut self, answer: Answer, heartbeat: Duration) {
        match &answer {
            Ok((_, Some(took))) if is_late(*took, heartbeat) => {
                self.link.record(Some(format!(
                    "a round trip takes {} ms, too long for a raft.heartbeat of {} ms",
                    took.as_millis(),
                    heartbeat.as_millis()
                )));
                if self.link.reported.is_some() {
                    self.missing_timely_answers = MIN_TIMELY_ANSWERS;
                }
            }
            Ok(_) => {
                self.missing_timely_answers = self.missing_timely_answers.saturating_sub(1);
                if self.missing_timely_answers == 0 {
                    self.link.record(None);
                }
            }
            Err(error) => self.link.record(Some(error.to_string())),
        }
        self.answer = Some(answer);
    }

    /// A firewall may allow only the peer port between nodes. So a port that was never open to
    /// this node is not reported.
    fn record_client_port(&mut self, address: String, error: Option<String>) {
        let was_open = self.open_client_address.as_ref() == Some(&address);
        self.client_port.record(match error {
            Some(error) => was_open.then(|| format!("{address}: {error}")),
            None => {
                self.open_client_address = Some(address);
                None
            }
        });
    }
}

/// What this node's probes have found.
#[derive(Default)]
pub(crate) struct ProbeResults {
    members: Mutex<BTreeMap<u64, ProbedMember>>,
    /// This node's own port for proxies or zones.
    pub client_port: OnceLock<u16>,
}

impl ProbeResults {
    /// What a member answered to the latest probe.
    pub(crate) fn answer(&self, node: u64) -> Option<Answer> {
        self.members.lock().get(&node)?.answer.clone()
    }

    fn has_late_answer(&self, heartbeat: Duration) -> bool {
        self.members.lock().values().any(
            |member| matches!(member.answer, Some(Ok((_, Some(took)))) if is_late(took, heartbeat)),
        )
    }

    pub(crate) fn closed_ports(&self) -> Vec<FailedProbe> {
        self.failures(|member| &member.client_port)
    }

    fn failures(&self, streak: fn(&ProbedMember) -> &FailureStreak) -> Vec<FailedProbe> {
        self.members
            .lock()
            .iter()
            .filter_map(|(node, member)| {
                Some(FailedProbe {
                    node: *node,
                    error: streak(member).reported.clone()?,
                })
            })
            .collect()
    }

    fn update(&self, node: u64, change: impl FnOnce(&mut ProbedMember)) {
        change(self.members.lock().entry(node).or_default());
    }
}

impl NodeContext {
    /// The members that this node cannot call on a new connection, or on Raft's open one.
    pub(crate) fn broken_links(&self) -> Vec<FailedProbe> {
        let mut all = self.probes.failures(|member| &member.link);
        for node in self.store.unlinked_voters() {
            if all.iter().all(|link| link.node != node) {
                let error = "pings between the two fail in at least one direction".to_owned();
                all.push(FailedProbe { node, error });
            }
        }
        all
    }

    pub(crate) async fn run_probes(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.store.watch_status();
        let rounds = async {
            loop {
                sleep(RETRY_INTERVAL).await;
                let others = self.other_members();
                self.probes
                    .members
                    .lock()
                    .retain(|id, _| others.iter().any(|other| other.id == *id));
                join_all(others.iter().map(|other| self.probe_member(other))).await;

                if others.is_empty() {
                    changes.changed().await.ok();
                } else if self.probes.has_late_answer(self.settings.heartbeat) {
                    // More TLS handshakes would slow a starved member down further.
                    sleep(INTERVAL - RETRY_INTERVAL).await;
                } else if latest_status(&self).health.healthy {
                    timeout(INTERVAL - RETRY_INTERVAL, changes.changed())
                        .await
                        .ok();
                }
            }
        };
        stop.run_until_cancelled(rounds).await;
    }

    async fn probe_member(&self, member: &Member) {
        let within = self.answer_timeout().max(MIN_TIMEOUT);
        let answer = ask(self, member, false, within).await;
        let port = match &answer {
            Ok((status, _)) => status.client_port,
            Err(error) => {
                tracing::debug!(node = member.id, %error, "a member did not answer a probe");
                0
            }
        };
        self.probes.update(member.id, |probed| {
            probed.record_answer(answer, self.settings.heartbeat);
        });
        if port == 0 {
            self.probes
                .update(member.id, |probed| probed.client_port.record(None));
            return;
        }

        let found = self.store.address_of(member.id);
        let address = format!("{}:{port}", host(found.as_ref().unwrap_or(&member.address)));
        let error = match timeout(MIN_TIMEOUT, self.net.wire.connect(&address)).await {
            Ok(connected) => connected.err().map(|error| error.to_string()),
            Err(_) => Some(format!("no answer within {} s", MIN_TIMEOUT.as_secs())),
        };
        self.probes.update(member.id, |probed| {
            probed.record_client_port(address, error)
        });
    }
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl ClusterNode {
    /// Lets the other members probe this node's port for proxies or zones, unless it is on another
    /// interface than the peer port.
    pub fn announce_client_port(&self, listen: SocketAddr) {
        if listen.ip().is_unspecified() || host(&listen.to_string()) == host(&self.shared.advertise)
        {
            self.shared.probes.client_port.get_or_init(|| listen.port());
        }
    }

    /// The status by the latest probes, which are a few seconds old. It never waits.
    pub fn latest_status(&self) -> ClusterStatus {
        latest_status(&self.shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::NodeStatus;

    /// Whether the link is reported after probes with these round trips.
    async fn is_broken(round_trips_ms: &[u64], interval: Duration) -> bool {
        let mut member = ProbedMember::default();
        for ms in round_trips_ms {
            let answer = Ok((NodeStatus::default(), Some(Duration::from_millis(*ms))));
            member.record_answer(answer, Duration::from_millis(100));
            sleep(interval).await;
        }
        member.link.reported.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_link_that_stays_slow_is_reported() {
        assert!(is_broken(&[300, 80, 300], INTERVAL).await);
        assert!(is_broken(&[300, 300, 300, 1, 1, 300, 1], INTERVAL).await);
        assert!(!is_broken(&[300, 300, 300, 1, 1, 1], INTERVAL).await);
        assert!(!is_broken(&[900, 900, 1, 900, 900], INTERVAL).await);
        assert!(!is_broken(&[300, 300, 300], RETRY_INTERVAL).await);
        assert!(!is_broken(&[900, 900], 20 * INTERVAL).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_port_is_reported_only_if_it_was_open() {
        for (open_address, is_reported) in [("a:5678", true), ("earlier:5678", false)] {
            let mut member = ProbedMember::default();
            member.record_client_port(open_address.to_owned(), None);

            for _ in 0..MIN_FAILURES {
                member.record_client_port("a:5678".to_owned(), Some("refused".to_owned()));
                sleep(INTERVAL).await;
            }

            assert_eq!(member.client_port.reported.is_some(), is_reported);
        }
    }
}
