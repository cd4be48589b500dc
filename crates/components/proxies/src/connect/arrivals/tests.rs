//! The permits, on a paused clock.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::{sync::oneshot::error::TryRecvError, time::advance};

type Stream = (Arrival, oneshot::Receiver<()>);

fn client(host: u8) -> SocketAddr {
    ([192, 0, 2, host], 40_000).into()
}

fn minimum() -> usize {
    FEW.max(*CORES)
}

fn enter_all(arrivals: &Arc<Arrivals>, host: u8, count: usize) -> Vec<Stream> {
    Vec::from_iter((0..count).map(|_| arrivals.enter(client(host))))
}

/// Finishes all streams that have a permit, and returns how many those were.
fn finish_round(streams: &mut Vec<Stream>) -> usize {
    let admitted = Vec::from_iter(streams.extract_if(.., |(_, turn)| turn.try_recv().is_ok()));
    admitted.len()
}

fn limited(per_second: Option<usize>, is_short: &Arc<AtomicBool>) -> Arc<Arrivals> {
    let is_short = is_short.clone();
    let limits = ArrivalLimits {
        per_second: per_second.and_then(NonZeroUsize::new),
        is_memory_short: Box::new(move || is_short.load(Relaxed)),
    };
    Arc::new(Arrivals {
        limits: limits.into(),
        ..Arrivals::default()
    })
}

#[tokio::test(start_paused = true)]
async fn permits_double_without_a_delay_and_shrink_with_one_but_never_to_nothing() {
    let arrivals = Arc::new(Arrivals::default());
    let mut streams = enter_all(&arrivals, 1, 10_000);

    let rounds = [(); 9].map(|()| finish_round(&mut streams));
    assert_eq!(rounds[0], minimum());
    assert_eq!(rounds[1], (2 * minimum()).min(MAX_PERMITS));
    assert_eq!(rounds[8], MAX_PERMITS);

    for _ in 0..10 {
        advance(MAX_DELAY).await;
        arrivals.note_delay(2 * MAX_DELAY);
        finish_round(&mut streams);
    }
    assert_eq!(finish_round(&mut streams), *CORES);
}

#[tokio::test(start_paused = true)]
async fn nothing_begins_while_the_timer_is_late_but_a_pause_ends() {
    let arrivals = Arc::new(Arrivals::default());
    let mut streams = enter_all(&arrivals, 1, 1000);

    arrivals.advance(TICK);
    assert_eq!(finish_round(&mut streams), minimum());
    assert_eq!(finish_round(&mut streams), 0);
    assert!(timeout(TICK, arrivals.until_resumed()).await.is_err());

    advance(LONGEST_WAIT).await;
    arrivals.advance(TICK);
    assert!(timeout(TICK, arrivals.until_resumed()).await.is_ok());
    assert_eq!(finish_round(&mut streams), minimum());
}

#[tokio::test(start_paused = true)]
async fn a_few_arrivals_never_pause() {
    let arrivals = Arc::new(Arrivals::default());
    let _streams = enter_all(&arrivals, 1, FEW);

    arrivals.advance(LONGEST_WAIT);

    assert!(timeout(TICK, arrivals.until_resumed()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_client_with_many_silent_streams_locks_nobody_out() {
    let arrivals = Arc::new(Arrivals::default());
    let _silent = enter_all(&arrivals, 1, 5000);
    let mut other = enter_all(&arrivals, 2, 1);
    assert_eq!(finish_round(&mut other), 0);

    advance(LONGEST_WAIT).await;
    arrivals.advance(Duration::ZERO);

    assert_eq!(finish_round(&mut other), 1);
    let line = &arrivals.state.lock().line;
    assert!(line.has_its_share(client(1).ip()) && !line.has_its_share(client(3).ip()));
}

#[tokio::test(start_paused = true)]
async fn streams_that_leave_the_line_leave_nothing_behind() {
    let arrivals = Arc::new(Arrivals::default());
    let streams = Vec::from_iter((0..=255).flat_map(|host| enter_all(&arrivals, host, 3)));
    assert!(arrivals.is_crowded());

    drop(streams);

    assert_eq!(
        [(); 2].map(|()| arrivals.advance(Duration::ZERO)),
        [true, false]
    );
    assert!(!arrivals.is_crowded());
    assert_eq!(arrivals.state.lock().line.wake_next(), None);
}

#[tokio::test(start_paused = true)]
async fn a_node_stays_crowded_while_its_line_is_empty_for_a_moment() {
    let arrivals = Arc::new(Arrivals::default());
    let streams = enter_all(&arrivals, 1, 1000);
    arrivals.advance(Duration::ZERO);

    drop(streams);
    advance(MAX_DELAY).await;
    arrivals.advance(Duration::ZERO);
    assert!(arrivals.is_crowded());

    advance(LONGEST_WAIT).await;
    assert!(!arrivals.is_crowded());
}

#[tokio::test(start_paused = true)]
async fn the_setting_caps_the_rate_and_is_named() {
    let arrivals = limited(Some(20), &Arc::default());
    let mut streams = enter_all(&arrivals, 1, 1000);

    let mut admitted = 0;
    for _ in 0..100 {
        advance(MAX_DELAY).await;
        arrivals.advance(Duration::ZERO);
        admitted += finish_round(&mut streams);
    }

    assert!((195..=205).contains(&admitted), "{admitted}");
    assert!(!arrivals.is_crowded());
    let shortage = arrivals.state.lock().shortage_of_line();
    assert_eq!(shortage, Some(OverloadLimit::Rate));
}

#[tokio::test(start_paused = true)]
async fn a_slow_line_blames_the_cpu_only_if_the_node_works() {
    let arrivals = Arc::new(Arrivals::default());
    let mut streams = enter_all(&arrivals, 1, 1000);

    advance(OVERLOAD_WAIT).await;
    assert_eq!(arrivals.state.lock().shortage_of_line(), None);

    finish_round(&mut streams);
    let shortage = arrivals.state.lock().shortage_of_line();
    assert_eq!(shortage, Some(OverloadLimit::Cpu));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_short_of_memory_only_replaces_proxies() {
    let is_short = Arc::new(AtomicBool::new(true));
    let arrivals = limited(None, &is_short);
    assert!(!arrivals.is_full(MAX_PERMITS - 1) && arrivals.is_full(MAX_PERMITS));

    is_short.store(false, Relaxed);
    assert!(!arrivals.is_full(999));
    is_short.store(true, Relaxed);
    assert!(arrivals.is_full(1000) && !arrivals.is_full(999));

    let mut streams = enter_all(&arrivals, 1, MAX_PERMITS + 1);
    arrivals.advance(Duration::ZERO);
    let (_, last) = streams.last_mut().unwrap();
    assert_eq!(last.try_recv(), Err(TryRecvError::Closed));
}
