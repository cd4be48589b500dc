//! Notices that nothing is committed any more, and who refuses the entries that wait.

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The same refusal is logged this often.
const LOG_EVERY: Duration = Duration::from_secs(30);
/// A leader tries again at least this often: a refusal that is older is over.
const OVER: Duration = Duration::from_secs(20);

struct Refusal {
    why: String,
    at: Instant,
    logged: Instant,
}

/// What one node knows.
pub(crate) struct Standstill {
    me: u64,
    /// An entry may wait so long before anybody is told.
    patience: Duration,
    /// Who refuses entries. On a follower that is the node itself.
    refusals: Mutex<BTreeMap<u64, Refusal>>,
    /// Last committed entry while there are later ones, and since when it is the last.
    waiting: Mutex<Option<(u64, Instant)>>,
}

impl Standstill {
    pub(crate) fn new(me: u64, patience: Duration) -> Standstill {
        Standstill {
            me,
            patience,
            refusals: Mutex::default(),
            waiting: Mutex::default(),
        }
    }

    /// Notes that `node` refuses entries. Whether that is to be logged: it is new, or was last said
    /// long ago.
    fn note(&self, node: u64, why: &str) -> bool {
        let now = Instant::now();
        let mut refusals = self.refusals.lock();
        let known = refusals
            .get(&node)
            .filter(|r| r.why == why && now.saturating_duration_since(r.logged) < LOG_EVERY);
        let logged = known.map(|r| r.logged);
        refusals.insert(
            node,
            Refusal {
                why: why.to_owned(),
                at: now,
                logged: logged.unwrap_or(now),
            },
        );
        logged.is_none()
    }

    /// On the leader: `node` does not take what it is sent.
    pub(crate) fn refused_by(&self, node: u64, why: &str) {
        if self.note(node, why) {
            tracing::error!("node {node} refuses entries of this leader: {why}");
        }
    }

    /// On a follower: it does not take what `leader` sends.
    pub(crate) fn refusing(&self, leader: u64, why: &str) {
        if self.note(self.me, why) {
            tracing::error!("this node refuses entries of node {leader}, the leader: {why}");
        }
    }

    /// `node` took entries.
    pub(crate) fn taken_by(&self, node: u64) {
        let mut refusals = self.refusals.lock();
        if !refusals.is_empty() && refusals.remove(&node).is_some() {
            tracing::info!("node {node} accepts entries again");
        }
    }

    /// Where the log and what is committed of it end; `None` while there is no leader, which is
    /// another matter.
    pub(crate) fn look(&self, ends: Option<(u64, u64)>) {
        let mut waiting = self.waiting.lock();
        let same = |committed| waiting.filter(|(at, _)| *at == committed);
        *waiting = ends
            .filter(|(last, committed)| committed < last)
            .map(|(_, committed)| same(committed).unwrap_or((committed, Instant::now())));
    }

    /// Who refuses entries at the moment.
    pub(crate) fn refusing_nodes(&self) -> BTreeSet<u64> {
        self.refusals
            .lock()
            .iter()
            .filter(|(_, r)| r.at.elapsed() < OVER)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Why nothing is committed, if that is so. The text stays the same for as long as the reason
    /// does.
    pub(crate) fn alarm(&self) -> Option<String> {
        let (committed, _) =
            (*self.waiting.lock()).filter(|(_, since)| since.elapsed() >= self.patience)?;
        let refusals = self.refusals.lock();
        let others = refusals
            .iter()
            .filter(|(node, r)| **node != self.me && r.at.elapsed() < OVER);
        let who: Vec<String> = others
            .map(|(node, r)| format!("node {node} refuses it: {}", r.why))
            .collect();
        let why = if who.is_empty() {
            "no quorum of the voters has it".to_owned()
        } else {
            who.join("; ")
        };
        Some(format!(
            "writes have stopped: entry {} is not committed, {why}",
            committed.saturating_add(1)
        ))
    }

    /// Why this node takes no entries of its leader, if that is so.
    pub(crate) fn own_refusal(&self) -> Option<String> {
        let refusals = self.refusals.lock();
        let own = refusals.get(&self.me).filter(|r| r.at.elapsed() < OVER)?;
        Some(format!(
            "this node refuses entries of the leader and falls behind: {}",
            own.why
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_is_told_when_nothing_is_committed_and_who_refuses() {
        let still = Standstill::new(1, Duration::from_secs(2));
        let go_on = |committed| still.look(Some((50, committed)));
        go_on(10);
        tokio::time::advance(Duration::from_secs(1)).await;
        go_on(11);
        tokio::time::advance(Duration::from_secs(1)).await;
        go_on(11);
        assert_eq!(still.alarm(), None, "it went on a second ago");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(
            still.alarm().unwrap(),
            "writes have stopped: entry 12 is not committed, no quorum of the voters has it"
        );
        still.refused_by(3, "entry 12@1: what");
        let alarm = still.alarm().unwrap();
        assert_eq!(
            alarm,
            "writes have stopped: entry 12 is not committed, node 3 refuses it: entry 12@1: what"
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(
            still.alarm().unwrap(),
            alarm,
            "an alarm that changes all the time is logged all the time"
        );
        still.taken_by(3);
        go_on(50);
        assert_eq!((still.alarm(), still.refusing_nodes().len()), (None, 0));
        still.refusing(2, "entry 60@1: what");
        assert!(still.own_refusal().unwrap().contains("entry 60@1"));
        tokio::time::advance(OVER).await;
        assert_eq!(still.own_refusal(), None);
        // Without a leader nobody waits for a majority.
        go_on(20);
        tokio::time::advance(OVER).await;
        still.look(None);
        assert_eq!(still.alarm(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_refusal_is_logged_now_and_then() {
        let still = Standstill::new(1, Duration::ZERO);
        assert!(still.note(2, "a"));
        assert!(!still.note(2, "a"));
        assert!(still.note(2, "b"));
        tokio::time::advance(LOG_EVERY).await;
        assert!(still.note(2, "b"));
        assert!(!still.note(2, "b"));
    }
}
