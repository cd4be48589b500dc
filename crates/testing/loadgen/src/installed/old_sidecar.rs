//! How `ikada-dp` 0.5.0 dials. It can go when nodes no longer serve that release.
//!
//! Each address may have several unfinished attempts, and of the probe's answer only the status and
//! the node's verdict count. Unlike the real one, it takes the first unfit node and not the newest.

use super::calls::call;
use crate::{
    proxy::Counters,
    transport::{Http2, Transport},
};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use http::{Request, StatusCode};
use ikada_enroll::check_in::{CA_PATH, NodeState, STATE_HEADER};
use ikada_net::backoff::Backoff;
use std::{convert::identity, net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep_until, timeout};

/// No node has this generator.
pub const GENERATOR: &str = "0.5.0+simulated";

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The next address is dialled after this long if an attempt has not ended.
const HEAD_START: Duration = Duration::from_secs(1);
/// Each unfinished attempt delays the next one to its address by this long.
const SAME_ADDRESS_DELAY: Duration = Duration::from_secs(8);
/// The delay between two dials once every address has had one.
const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(5)).with_jitter(1.05..=1.35);
/// The delay of the first dial after the loss of a node.
const SPREAD: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_millis(500)).with_jitter(0.0..=1.0);
/// How long the search for a fit node continues after an unfit one has answered.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);

/// What one sidecar keeps from one search to the next.
#[derive(Default)]
pub struct OldReconnect {
    turn: usize,
    /// The dials since a connection last served the sidecar.
    dials: usize,
    next_dial: Option<Instant>,
}

struct ProbedNode {
    connection: Box<Http2>,
    is_fit: bool,
}

#[derive(Clone, Copy, PartialEq)]
struct DialAttempt {
    address: SocketAddr,
    start: Instant,
}

async fn dial(transport: &Transport, number: usize, address: SocketAddr) -> Result<ProbedNode> {
    let (channel, mut driver) = transport.open(number, address).await?;

    let probe = Request::get(format!("https://{}{CA_PATH}", transport.authority()));
    let answer = tokio::select! {
        answer = call(&channel, probe, Bytes::new()) => answer?,
        _ = &mut driver => bail!("the connection was closed"),
    };
    ensure!(
        answer.status() != StatusCode::SERVICE_UNAVAILABLE,
        "the node is not ready"
    );

    let header = answer.headers().get(STATE_HEADER);
    let state = header.and_then(|value| NodeState::from_header(value.as_bytes()));
    Ok(ProbedNode {
        connection: Box::new((channel, driver)),
        is_fit: state.is_none_or(|state| state.is_fit),
    })
}

/// Whether `address` may get another attempt beside the `running` ones, which are oldest first.
fn is_due(running: &[DialAttempt], address: SocketAddr) -> bool {
    let own = running.iter().filter(|attempt| attempt.address == address);
    own.zip(1_u32..)
        .all(|(attempt, count)| attempt.start.elapsed() >= SAME_ADDRESS_DELAY * count)
}

impl OldReconnect {
    /// Ends the backoff.
    pub fn reset(&mut self) {
        self.dials = 0;
        self.next_dial = Some(Instant::now() + SPREAD.nth_delay(0));
    }

    /// Counts a dial, and returns the delay of the next one.
    fn count_dial(&mut self, addresses: usize) -> Duration {
        self.dials = self.dials.saturating_add(1);
        match self.dials.checked_sub(addresses) {
            Some(index) => BACKOFF.nth_delay(index.try_into().unwrap_or(u32::MAX)),
            None => HEAD_START,
        }
    }

    /// Dials until it has a connection, to a fit node if one answers in time.
    pub async fn search(
        &mut self,
        transport: &Transport,
        number: usize,
        counters: &Counters,
    ) -> Box<Http2> {
        let addresses = transport.in_order(number, self.turn);
        self.turn += 1;

        let mut order = addresses.iter().cycle();
        let mut attempts = FuturesUnordered::new();
        let mut running = Vec::new();
        let mut fallback = None;
        let mut fallback_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                Some((attempt, outcome)) = attempts.next() => {
                    running.retain(|other| *other != attempt);
                    match outcome {
                        Ok(ProbedNode { connection, is_fit: true }) => return connection,
                        Ok(ProbedNode { connection, .. }) if fallback.is_none() => {
                            fallback = Some(connection);
                            fallback_at = Instant::now() + FALLBACK_DELAY;
                        }
                        Ok(_) => {}
                        Err(error) => counters.note_loss(format!("{error:#}")),
                    }
                    if self.dials < addresses.len() {
                        self.next_dial = None;
                    }
                }
                () = sleep_until(fallback_at), if fallback.is_some() => {
                    if let Some(connection) = fallback {
                        return connection;
                    }
                }
                () = sleep_until(self.next_dial.unwrap_or_else(Instant::now)) => {
                    let start = Instant::now();
                    let mut round = order.by_ref().take(addresses.len()).copied();
                    let Some(address) = round.find(|address| is_due(&running, *address)) else {
                        self.next_dial = Some(start + HEAD_START);
                        continue;
                    };

                    let attempt = DialAttempt { address, start };
                    running.push(attempt);
                    attempts.push(run_attempt(transport, number, attempt));
                    self.next_dial = Some(start + self.count_dial(addresses.len()));
                }
            }
        }
    }
}

async fn run_attempt(
    transport: &Transport,
    number: usize,
    attempt: DialAttempt,
) -> (DialAttempt, Result<ProbedNode>) {
    let outcome = timeout(ATTEMPT_TIMEOUT, dial(transport, number, attempt.address)).await;
    (
        attempt,
        outcome.context("no answer in time").and_then(identity),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unfinished_attempt_delays_the_next_one_to_its_address() {
        let slow = SocketAddr::from(([127, 0, 0, 1], 1));
        let other = SocketAddr::from(([127, 0, 0, 1], 2));
        let attempt_of_age = |age| DialAttempt {
            address: slow,
            start: Instant::now() - age,
        };
        let old = attempt_of_age(SAME_ADDRESS_DELAY * 2);
        let new = attempt_of_age(Duration::ZERO);

        assert!(is_due(&[old], slow));
        assert!(!is_due(&[old, new], slow));
        assert!(is_due(&[old, new], other));
    }
}
