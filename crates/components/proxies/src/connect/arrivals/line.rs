//! The streams that wait for a permit. Their addresses take turns, so a client that opens thousands
//! of streams delays each other client by only one.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

struct WaitingStream {
    origin: IpAddr,
    since: Instant,
    turn: oneshot::Sender<()>,
}

struct WaitingOrigin {
    /// Its key in [`WaitingLine::order`].
    rank: u64,
    streams: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct WaitingLine {
    /// By their numbers, so the oldest is first.
    streams: BTreeMap<u64, WaitingStream>,
    origins: HashMap<IpAddr, WaitingOrigin>,
    order: BTreeMap<u64, IpAddr>,
    last_number: u64,
}

impl WaitingLine {
    pub(super) fn len(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn longest_wait(&self) -> Duration {
        let oldest = self.streams.values().next();
        oldest.map_or(Duration::ZERO, |stream| stream.since.elapsed())
    }

    /// Whether one more stream would give this address at least as many as the average.
    pub(super) fn has_its_share(&self, origin: IpAddr) -> bool {
        let own = self.origins.get(&origin).map_or(0, |it| it.streams.len());
        own + 1 >= self.streams.len() / self.origins.len().max(1)
    }

    /// Adds a stream, and returns its number and what signals its turn.
    pub(super) fn push(&mut self, origin: IpAddr) -> (u64, oneshot::Receiver<()>) {
        self.last_number += 1;
        let number = self.last_number;
        let (turn, receiver) = oneshot::channel();
        let stream = WaitingStream {
            origin,
            since: Instant::now(),
            turn,
        };
        self.streams.insert(number, stream);

        let waiting = self.origins.entry(origin).or_insert(WaitingOrigin {
            rank: number,
            streams: BTreeSet::new(),
        });
        waiting.streams.insert(number);
        self.order.insert(waiting.rank, origin);
        (number, receiver)
    }

    /// Returns whether the stream was waiting.
    pub(super) fn remove(&mut self, number: u64) -> bool {
        self.take(number).is_some()
    }

    fn take(&mut self, number: u64) -> Option<WaitingStream> {
        let stream = self.streams.remove(&number)?;
        let waiting = self.origins.get_mut(&stream.origin)?;
        waiting.streams.remove(&number);
        if waiting.streams.is_empty() {
            self.order.remove(&waiting.rank);
            self.origins.remove(&stream.origin);
        }
        Some(stream)
    }

    /// Signals the next stream's turn, and returns its number. Its address goes to the end.
    pub(super) fn wake_next(&mut self) -> Option<u64> {
        let (_, origin) = self.order.pop_first()?;
        let waiting = self.origins.get_mut(&origin)?;
        self.last_number += 1;
        waiting.rank = self.last_number;
        self.order.insert(waiting.rank, origin);

        let number = *waiting.streams.first()?;
        self.take(number)?.turn.send(()).ok();
        Some(number)
    }

    /// Sends all streams away.
    pub(super) fn clear(&mut self) {
        *self = WaitingLine {
            last_number: self.last_number,
            ..WaitingLine::default()
        };
    }
}
