//! A new Envoy takes the listeners of the one that serves, or fails without a trace.
//!
//! Left to itself, a new Envoy closes its predecessor's admin API at once, and tells it to stop
//! accepting after its own first update, even if it has rejected that. So `ikada-dp` stands between
//! the two:
//!
//! 1. `gate` keeps the new Envoy from accepting connections, and `channel` keeps its orders from
//!    the old one.
//! 2. `acceptance` waits until the new Envoy has accepted all that the old one serves. Then the
//!    gate opens.
//! 3. Both accept connections for a few seconds. If the new one survives those, the old one gets
//!    its orders.

mod acceptance;
mod channel;
mod gate;

use crate::{
    control_plane::StreamForwarder,
    envoy::{Envoy, HotRestart, Launch, bootstrap::EnvoyBootstrap, watchdog},
    host::workdir::WorkDir,
    xds::RelayDriver,
};
pub use acceptance::active_config;
use channel::Channel;
use futures::future::OptionFuture;
use gate::Gate;
use ikada_dp_common::admin::AdminAddress;
use ikada_relay::{ActiveConfig, SidecarRelay};
use std::{cell::Cell, path::PathBuf, process::ExitStatus, time::Duration};

/// The new Envoy's admin API has this socket until it has taken over.
pub const NEXT_ADMIN_SOCKET: &str = "kuma-next-admin";

#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error("the new Envoy exited ({0})")]
    Exited(ExitStatus),
    #[error(
        "the new Envoy hangs: its admin API has not responded for {0:?} (--envoy-hang-timeout)"
    )]
    Hangs(Duration),
    #[error("the new Envoy has rejected {0}")]
    Rejected(String),
    #[error("the control plane has refused the new Envoy: {0}")]
    Refused(String),
    #[error("the new Envoy is not ready in time (--timeout): it waits for {0}")]
    Late(String),
    #[error("the new Envoy lacks a service that the old one serves: {0}")]
    LostService(String),
    #[error("the proxy is stopping")]
    Stopping,
    #[error("cannot reach the old Envoy: {0}")]
    Channel(#[from] std::io::Error),
    #[error("{0:#}")]
    Start(#[from] anyhow::Error),
}

#[derive(Clone, Copy, PartialEq)]
pub enum TakeoverKind {
    /// The new Envoy only has to accept its configuration. It is returned dead, and has accepted no
    /// connection.
    Trial,
    Reload,
    /// It replaces one that has crashed. A failure ends the proxy, so it outwaits a refusal.
    AfterCrash,
}

pub struct Takeover<'a> {
    pub launch: Launch<'a>,
    pub hot_restart: HotRestart<'a>,
    pub dir: &'a WorkDir,
    /// That of the new Envoy.
    pub bootstrap: &'a EnvoyBootstrap,
    /// `None` if the old Envoy cannot tell. The new one must then reject nothing.
    pub served: Option<ActiveConfig>,
    /// It knows what the new Envoy does not get before its first use.
    pub driver: &'a RelayDriver,
    pub timeout: Duration,
    pub hang_timeout: Duration,
    /// The new Envoy's link to the control plane.
    pub forwarder: Option<&'a StreamForwarder>,
    pub kind: TakeoverKind,
}

impl Takeover<'_> {
    /// Returns the new Envoy once it alone accepts connections. After an error it is gone, and the
    /// old one is as before. The exception is an admin API on a TCP port, which the old Envoy has
    /// to give up first.
    pub async fn run(self, stop: impl Future<Output = ()>) -> Result<Envoy, TakeoverError> {
        // The new admin socket gets its real name last.
        let sockets: Option<(PathBuf, &PathBuf)> = match self.bootstrap.admin() {
            Some(AdminAddress::Pipe(real)) => Some((self.dir.socket(NEXT_ADMIN_SOCKET), real)),
            _ => None,
        };
        let mut bootstrap = self.bootstrap.clone();
        if let Some((next, _)) = &sockets {
            bootstrap.move_admin_socket(next);
        }
        let gate = Gate::close(self.dir)?;
        gate.add_to(&mut bootstrap)?;
        let config = bootstrap.write(self.dir, "bootstrap.yaml")?;
        let admin = bootstrap.admin();

        let uptime = self
            .served
            .as_ref()
            .map_or(Duration::ZERO, |served| served.uptime);
        let mut channel = Channel::open(
            &self.hot_restart,
            uptime,
            matches!(admin, Some(AdminAddress::Tcp(..))),
        )?;
        self.hot_restart.forget_failed_start()?;
        let mut envoy = self.launch.start(&config, Some(&self.hot_restart))?;

        let pid = envoy.pid();
        let is_trial = self.kind == TakeoverKind::Trial;
        let forwarder = self
            .forwarder
            .filter(|_| self.kind != TakeoverKind::AfterCrash);
        let refusal = OptionFuture::from(forwarder.map(StreamForwarder::until_refused));
        let awaited = Cell::new("its admin API".to_owned());
        let verify = async {
            if let Some(admin) = admin {
                acceptance::wait(
                    admin,
                    self.hot_restart.epoch,
                    self.served.as_ref(),
                    self.driver,
                    &awaited,
                )
                .await?;
            }
            if let Some(reason) = self.driver.read(SidecarRelay::lost_service).flatten() {
                return Err(TakeoverError::LostService(reason));
            }
            if is_trial {
                return Ok(());
            }
            awaited.set("the start of its listeners".to_owned());
            gate.open();
            std::future::pending().await
        };
        let mut outcome = tokio::select! {
            biased;
            () = stop => Err(TakeoverError::Stopping),
            status = envoy.wait() => Err(status.map_or_else(TakeoverError::Start, TakeoverError::Exited)),
            Some(reason) = refusal => Err(TakeoverError::Refused(reason)),
            verified = verify => verified,
            proven = channel.until_proven() => proven.map_err(TakeoverError::from),
            () = watchdog::hang(admin, pid, self.hang_timeout) => Err(TakeoverError::Hangs(self.hang_timeout)),
            () = tokio::time::sleep(self.timeout) => Err(TakeoverError::Late(awaited.take())),
        };
        if outcome.is_ok() && !is_trial {
            outcome = channel
                .commit(
                    sockets
                        .as_ref()
                        .map(|(next, real)| (next.as_path(), real.as_path())),
                )
                .await
                .map_err(TakeoverError::from);
        }
        if outcome.is_err() || is_trial {
            envoy.kill().await;
            channel.abandon();
        }
        let Err(error) = outcome else {
            return Ok(envoy);
        };
        envoy.finish_output().await;
        Err(error)
    }
}
