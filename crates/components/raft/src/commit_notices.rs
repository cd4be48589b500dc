//! Paces the requests that only tell a follower how far the log is committed.
//!
//! openraft sends such a notice after each commit, which doubles the messages of a series of
//! writes. The next entries carry the same news. So after a notice, openraft is not asked for
//! another request until there are entries, a follower waits for a commit, or a short pause is
//! over. Entries restart that pause, so a quick series has one notice at each end. No request is
//! changed or dropped, and a write after a quiet time is announced at once.

use crate::types::TypeConfig;
use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use std::{pin::Pin, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, Sleep, sleep},
};

/// How long a notice for which no follower has asked waits for further entries.
const PAUSE: Duration = Duration::from_millis(3);

type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Two indexes of the log, as they are due to be sent or as they were sent.
#[derive(Clone, Copy, Default)]
struct LogProgress {
    last_entry: u64,
    committed: u64,
}

/// What must reach the followers without a pause.
#[derive(Default)]
pub(crate) struct NoticePacer {
    due: watch::Sender<LogProgress>,
}

impl NoticePacer {
    pub(crate) fn note_append(&self, last_entry: u64) {
        self.due.send_modify(|due| due.last_entry = last_entry);
    }

    /// A write or a read on a follower waits until that has applied this entry.
    pub(crate) fn note_awaited(&self, index: u64) {
        self.due.send_if_modified(|due| {
            let is_later = index > due.committed;
            due.committed = due.committed.max(index);
            is_later
        });
    }

    /// Paces the requests for one follower.
    pub(crate) fn pace<S>(&self, requests: S) -> impl Stream<Item = AppendRequest> + use<S>
    where
        S: Stream<Item = AppendRequest> + Unpin,
    {
        let paced = PacedRequests {
            requests,
            due: self.due.subscribe(),
            sent: LogProgress::default(),
            pause: None,
        };
        stream::unfold(paced, |mut paced| async move {
            Some((paced.next().await?, paced))
        })
    }
}

struct PacedRequests<S> {
    requests: S,
    due: watch::Receiver<LogProgress>,
    sent: LogProgress,
    /// It begins with a notice, and again with each request that is sent during it.
    pause: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream<Item = AppendRequest> + Unpin> PacedRequests<S> {
    async fn next(&mut self) -> Option<AppendRequest> {
        if let Some(pause) = &mut self.pause {
            let sent = self.sent;
            let is_due = |due: &LogProgress| {
                due.last_entry > sent.last_entry || due.committed > sent.committed
            };
            tokio::select! {
                biased;
                _ = self.due.wait_for(is_due) => {}
                () = pause => self.pause = None,
            }
        }

        let request = self.requests.next().await?;
        self.sent = LogProgress {
            last_entry: request.last_log_id().map_or(0, |id| id.index),
            committed: request.leader_commit.map_or(0, |id| id.index),
        };
        if let Some(pause) = &mut self.pause {
            pause.as_mut().reset(Instant::now() + PAUSE);
        } else if request.entries.is_empty() {
            self.pause = Some(Box::pin(sleep(PAUSE)));
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, LogId, Vote, log_id};
    use futures::FutureExt;
    use ikada_store::Mark;
    use openraft::EntryPayload;

    fn at(index: u64) -> LogId {
        log_id(Mark { index, term: 1 })
    }

    fn notice(committed: u64) -> AppendRequest {
        AppendRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(at(committed)),
            entries: Vec::new(),
            leader_commit: Some(at(committed)),
        }
    }

    fn entry(index: u64) -> AppendRequest {
        let entry = Entry {
            log_id: at(index),
            payload: EntryPayload::Blank,
        };
        AppendRequest {
            entries: vec![entry],
            ..notice(index - 1)
        }
    }

    fn has_next(requests: &mut (impl Stream + Unpin)) -> bool {
        requests.next().now_or_never().flatten().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_notice_waits_for_the_pause_and_entries_do_not() {
        let pacer = NoticePacer::default();
        let requests = stream::iter([entry(1), notice(1), entry(2), notice(2)]);
        let mut requests = Box::pin(pacer.pace(requests));

        pacer.note_append(1);
        assert!(has_next(&mut requests));
        assert!(has_next(&mut requests), "the first notice");

        pacer.note_append(2);
        assert!(has_next(&mut requests));
        assert!(!has_next(&mut requests));

        sleep(PAUSE * 2).await;
        assert!(has_next(&mut requests));
    }

    #[tokio::test(start_paused = true)]
    async fn no_notice_is_asked_for_within_a_quick_series() {
        let pacer = NoticePacer::default();
        let series = (2..10).map(entry);
        let requests = [notice(1)].into_iter().chain(series).chain([notice(9)]);
        let mut requests = Box::pin(pacer.pace(stream::iter(requests)));
        assert!(has_next(&mut requests));

        for index in 2..10 {
            pacer.note_append(index);
            assert!(has_next(&mut requests));

            sleep(PAUSE / 3).await;
            assert!(!has_next(&mut requests), "after entry {index}");
        }

        sleep(PAUSE).await;
        assert!(has_next(&mut requests));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_a_follower_awaits_is_announced_at_once() {
        let pacer = NoticePacer::default();
        let mut requests = Box::pin(pacer.pace(stream::iter([notice(1), notice(2)])));
        assert!(has_next(&mut requests));

        pacer.note_awaited(1);
        assert!(!has_next(&mut requests), "the follower knows that one");

        pacer.note_awaited(2);
        assert!(has_next(&mut requests));
    }
}
