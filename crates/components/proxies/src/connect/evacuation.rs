//! Keeps proxies away from this node while it is unfit, or has older resources than they have.
//!
//! `ikada-dp` compares the nodes itself, and says which revision it has. Stock `kuma-dp` does
//! neither, and a node that is cut off cannot know whether another is fit. It therefore releases
//! such proxies at growing intervals, and takes back those that find no other node.

use crate::{Proxies, ProxyId};
use ikada_model::{ProxyKind, Timestamp};
use ikada_net::backoff::Backoff;
use ikada_xds::StreamOpen;
use serde::Deserialize;
use std::{
    collections::HashMap,
    net::SocketAddr,
    time::{Duration, SystemTime},
};
use tokio::time::{Instant, timeout};
use tonic::Status;

/// The time between two releases of one proxy.
const RELEASE_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(2), Duration::from_secs(45)).with_jitter(0.8..=1.0);
/// A step releases a tenth of the proxies, within these bounds.
const MIN_PER_STEP: usize = 10;
const MAX_PER_STEP: usize = 500;
/// A proxy that is back within this time has had no time to use another node.
const DIRECT_RETURN: Duration = Duration::from_secs(2);
/// A proxy that has not called for this long has found another node. It is Envoy's longest backoff.
const MAX_ABSENCE: Duration = Duration::from_secs(30);
/// A proxy that still calls after this many rejections has probably no better node.
const REJECTIONS: u32 = 3;
/// How often the health streams of proxies that this node does not serve are ended.
const HEALTH_INTERVAL: Duration = Duration::from_secs(20);
/// How long a stream waits for the read that proves this node's resources to be current, unless
/// `raft.proposalDeadline` is shorter. It covers an election with the profile `wan`, which takes
/// up to 16 s: no other node could answer sooner.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// What this node knows of the other members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherNodes {
    /// The cluster has no other member.
    Absent,
    Unfit,
    #[default]
    MayBeFit,
}

#[derive(Default)]
pub(crate) struct EvacuationState {
    others: OtherNodes,
    visits: HashMap<ProxyId, Visit>,
    /// The connections of rejected streams. Envoy would use them for its next stream.
    rejected: Vec<SocketAddr>,
    /// The most proxies that had to leave since this node became unfit.
    peak: usize,
    health_ended: Option<Instant>,
}

/// A proxy that this node would rather not serve.
struct Visit {
    seen: Instant,
    /// This node has served it, and it has kept calling since.
    is_own: bool,
    rejections: u32,
    backoff: Backoff,
    release_at: Instant,
}

impl Default for Visit {
    fn default() -> Visit {
        Visit {
            seen: Instant::now(),
            is_own: false,
            rejections: 0,
            backoff: RELEASE_BACKOFF,
            release_at: Instant::now(),
        }
    }
}

/// The times in `mTLS` of an insight, which its view does not keep.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CertificateTimes {
    last_certificate_regeneration: String,
    certificate_expiration_time: String,
}

fn unfit() -> Status {
    Status::unavailable("this node is unfit, or may have older policies than the proxy")
}

impl Proxies {
    /// Rejects the stream of an authenticated proxy that should try another node.
    pub(super) async fn check_arrival(
        &self,
        id: &ProxyId,
        open: &StreamOpen,
    ) -> Result<(), Status> {
        let others = self.connect.evacuation.lock().others;
        if others == OtherNodes::Absent {
            return Ok(());
        }

        let may_be_ahead = match open.revision {
            Some(revision) => revision > self.store.world().revision(),
            None => open.returns,
        };
        let is_current = !may_be_ahead || self.catch_up().await;
        let moves_itself = open.revision.is_some();
        let may_stay = moves_itself || others == OtherNodes::Unfit || self.store.fitness().is_fit();
        if is_current && may_stay {
            return Ok(());
        }

        // Older policies are better than an expired certificate.
        let is_worth_serving = is_current || self.may_need_certificate(id);
        let evacuation = &mut *self.connect.evacuation.lock();
        let visit = evacuation.visits.entry(id.clone()).or_default();
        let absence = std::mem::replace(&mut visit.seen, Instant::now()).elapsed();
        let is_admitted = match visit.rejections {
            0 => visit.is_own && absence <= DIRECT_RETURN,
            REJECTIONS.. => visit.is_own || is_worth_serving,
            _ => visit.is_own,
        };
        if is_admitted {
            visit.rejections = 0;
            visit.release_at = Instant::now() + visit.backoff.next_delay();
            return Ok(());
        }

        tracing::debug!(proxy = %id, is_current, "told a proxy to try another node");
        visit.rejections = visit.rejections.saturating_add(1);
        if !moves_itself {
            evacuation.rejected.extend(open.peer);
        }
        Err(unfit())
    }

    /// Has the connection of a rejected stream closed, so that its Envoy dials again.
    pub(super) fn close_rejected(&self, peer: Option<SocketAddr>) {
        self.connect.evacuation.lock().rejected.extend(peer);
    }

    /// Returns true once this node has all that any node has sent to a proxy.
    async fn catch_up(&self) -> bool {
        self.store.fitness().stale.is_none()
            && matches!(
                timeout(READ_TIMEOUT, self.store.linearizable()).await,
                Ok(Ok(_))
            )
    }

    /// Whether the proxy's last known certificate is in the last fifth of its life, or no insight
    /// could tell.
    fn may_need_certificate(&self, id: &ProxyId) -> bool {
        id.kind == ProxyKind::Egress
            || self.options.insights.subscription_limit == 0
            || self
                .start_of_last_fifth(id)
                .is_some_and(|start| start <= ikada_model::now())
    }

    fn start_of_last_fifth(&self, id: &ProxyId) -> Option<Timestamp> {
        let insight = self.store.world().get(&id.insight())?.spec.parsed();
        let times = CertificateTimes::deserialize(insight.get("mTLS")?).ok()?;
        let start = Timestamp::parse(&times.last_certificate_regeneration)
            .ok()?
            .0;
        let end = Timestamp::parse(&times.certificate_expiration_time).ok()?.0;
        Some(Timestamp(end.saturating_sub(end.saturating_sub(start) / 5)))
    }

    /// With a name for several nodes, Envoy chooses one for each stream.
    fn end_foreign_health_streams(&self) {
        let last = self.connect.evacuation.lock().health_ended;
        if last.is_none_or(|at| at.elapsed() >= HEALTH_INTERVAL) {
            self.connect.evacuation.lock().health_ended = Some(Instant::now());
            self.health
                .end_streams_where(|id, _| self.connected(id).is_none().then(unfit));
        }
    }

    /// Returns the connections that the caller is to close. It calls this once a second.
    pub fn evacuate(&self, others: OtherNodes) -> Vec<SocketAddr> {
        let mut leaving = Vec::new();
        if !self.store.fitness().is_fit() {
            leaving = self.all();
            leaving.retain(|proxy| !proxy.moves_itself);
            if others == OtherNodes::MayBeFit {
                self.end_foreign_health_streams();
            }
        }

        let evacuation = &mut *self.connect.evacuation.lock();
        evacuation.others = others;
        evacuation
            .visits
            .retain(|_, visit| visit.seen.elapsed() <= MAX_ABSENCE);
        evacuation.peak = if leaving.is_empty() {
            0
        } else {
            evacuation.peak.max(leaving.len())
        };

        let mut due = Vec::new();
        for proxy in leaving {
            let visit = evacuation.visits.entry(proxy.id.clone()).or_default();
            visit.seen = Instant::now();
            visit.is_own = true;
            if others == OtherNodes::MayBeFit
                && visit.release_at <= visit.seen
                && proxy.can_return(SystemTime::now())
                && let Some(ip) = proxy.peer
            {
                due.push((visit.release_at, SocketAddr::new(ip, proxy.peer_port)));
            }
        }
        due.sort_unstable();
        due.truncate((evacuation.peak / 10).clamp(MIN_PER_STEP, MAX_PER_STEP));

        let released = due.into_iter().map(|(_, client)| client);
        evacuation.rejected.drain(..).chain(released).collect()
    }
}
