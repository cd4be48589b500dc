//! The signals of `ikada-dp run`. They are listened to from the very start: none may end the
//! program without cleaning up.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub struct Signals {
    pub exit: ExitSignals,
    pub user1: Signal,
    pub user2: Signal,
    /// Without `--hot-restart`, SIGHUP keeps its default effect.
    pub hangup: Option<Signal>,
}

pub struct ExitSignals {
    term: Signal,
    interrupt: Signal,
}

impl Signals {
    pub fn listen(hot_restart: bool) -> anyhow::Result<Signals> {
        let on = |kind| signal(kind).context("cannot install the signal handlers");
        Ok(Signals {
            exit: ExitSignals {
                term: on(SignalKind::terminate())?,
                interrupt: on(SignalKind::interrupt())?,
            },
            user1: on(SignalKind::user_defined1())?,
            user2: on(SignalKind::user_defined2())?,
            hangup: hot_restart.then(|| on(SignalKind::hangup())).transpose()?,
        })
    }
}

impl ExitSignals {
    /// SIGTERM or SIGINT.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
