//! Tells an Envoy that hangs from one that works.
//!
//! Envoy's main thread serves the admin API, and is silent while it loads a configuration. That
//! takes minutes for a large mesh on a slow machine. So silence is a hang only while that thread
//! uses no CPU either. The workers do not count, because they go on beside a deadlocked main
//! thread.

use ikada_dp_common::admin::{self, AdminAddress};
use nix::unistd::Pid;
use sd_notify::NotifyState;
use std::{fs, io, time::Duration};
use tokio::time::error::Elapsed;

/// Envoy is asked this often within the limit.
const PROBES: u32 = 8;
/// A main thread that is busy and silent for this many times the limit is in an endless loop.
const BUSY_LIMITS: u32 = 15;

/// The clock ticks that the main threads of a process and of its descendants have used. The process
/// may be a script that has started Envoy.
fn main_thread_time(pid: i32) -> u64 {
    let read = |file: &str| {
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/{file}")).unwrap_or_default()
    };
    let stat = read("stat");
    let after_name = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    let own: u64 = after_name
        .split(' ')
        .skip(11)
        .take(2)
        .filter_map(|ticks| ticks.parse::<u64>().ok())
        .sum();
    own + read("children")
        .split_whitespace()
        .filter_map(|child| child.parse().ok())
        .map(main_thread_time)
        .sum::<u64>()
}

/// Probes are counted, not time, so a machine that was suspended has missed only one.
#[derive(Default)]
struct MissedProbes {
    missed: u32,
    missed_idle: u32,
}

impl MissedProbes {
    /// Counts a probe, and returns whether Envoy hangs.
    fn count(&mut self, is_silent: bool, has_worked: bool) -> bool {
        self.missed = if is_silent { self.missed + 1 } else { 0 };
        self.missed_idle = if is_silent && !has_worked {
            self.missed_idle + 1
        } else {
            0
        };
        self.missed_idle >= PROBES || self.missed >= PROBES * BUSY_LIMITS
    }
}

/// Ends when Envoy hangs. Without an admin API or a limit it never does.
pub async fn hang(admin: Option<&AdminAddress>, envoy: Pid, limit: Duration) {
    let Some(admin) = admin.filter(|_| !limit.is_zero()) else {
        return std::future::pending().await;
    };
    // A full backlog is silence too. A socket that somebody has removed is not.
    let is_silence = |e: &anyhow::Error| {
        e.is::<Elapsed>()
            || e.downcast_ref::<io::Error>()
                .is_some_and(|e| e.kind() == io::ErrorKind::WouldBlock)
    };
    let mut silence = MissedProbes::default();
    let turn = limit / PROBES;
    let mut time = main_thread_time(envoy.as_raw());
    loop {
        let (answer, ()) = tokio::join!(
            admin::call(admin, http::Method::GET, "/ready", turn),
            tokio::time::sleep(turn)
        );
        let before = std::mem::replace(&mut time, main_thread_time(envoy.as_raw()));
        if silence.count(answer.as_ref().is_err_and(is_silence), time != before) {
            return;
        }
        if silence.missed > 0 && silence.missed_idle == 0 {
            // systemd must not end a slow start either.
            ikada_dp_common::systemd::notify(NotifyState::ExtendTimeoutUsec(
                limit.as_micros().try_into().unwrap_or(u32::MAX),
            ));
        }
        if silence.missed > 0 && silence.missed.is_multiple_of(PROBES) {
            tracing::warn!(
                "Envoy has been busy for {:?}, probably with a large configuration",
                turn * silence.missed
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_excuses_silence_but_not_for_ever() {
        let end = |is_silent: fn(u32) -> bool, has_worked: fn(u32) -> bool| {
            let mut silence = MissedProbes::default();
            (1..1000).find(|n| silence.count(is_silent(*n), has_worked(*n)))
        };
        assert_eq!(end(|_| true, |_| false), Some(PROBES));
        assert_eq!(end(|_| true, |n| n <= 20), Some(20 + PROBES));
        assert_eq!(end(|_| true, |_| true), Some(PROBES * BUSY_LIMITS));
        assert_eq!(
            end(|n| !n.is_multiple_of(100), |n| n.is_multiple_of(PROBES)),
            None
        );
    }
}
