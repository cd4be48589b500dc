//! One open ingress, as a closed one knows it: where it is, and how it has last answered.

use super::dial::{Dialled, Route, dial};
use crate::{
    context::Context,
    message::Message,
    report::{LinkStatus, is_recent},
    silence::LinkActivity,
};
use ikada_model::tunnel::{LinkState, OpenIngress, TunnelLink};
use ikada_net::proxy::Proxies;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

#[derive(Default)]
struct Observations {
    /// The last failure, unless a tunnel has answered since.
    failure: Option<LinkStatus>,
    full_at: Option<Instant>,
    proxy: Option<String>,
    /// How long the last successful dial took.
    dial_time: Duration,
}

pub(super) struct Link {
    pub zone: Arc<str>,
    pub key: String,
    /// The ingress has left the plan.
    pub revoked: CancellationToken,
    /// There is none while the ingress is withdrawn.
    pub route: watch::Sender<Option<Route>>,
    activity: Arc<LinkActivity>,
    connector: TlsConnector,
    proxies: Arc<Proxies>,
    observations: Mutex<Observations>,
}

impl Link {
    pub fn new(
        context: &Context,
        own_zone: &str,
        ingress: &OpenIngress,
    ) -> Result<Arc<Link>, rustls::Error> {
        Ok(Arc::new(Link {
            zone: ingress.zone.as_str().into(),
            key: ingress.key.clone(),
            revoked: context.stopped.child_token(),
            route: watch::Sender::new(Some(Route::new(own_zone, ingress))),
            activity: Arc::default(),
            connector: context.identity.connector(&ingress.key)?,
            proxies: context.proxies.clone(),
            observations: Mutex::default(),
        }))
    }

    pub fn leads_to(&self, ingress: &OpenIngress) -> bool {
        *self.zone == ingress.zone && self.key == ingress.key
    }

    pub fn is_withdrawn(&self) -> bool {
        self.route.borrow().is_none()
    }

    pub fn set_route(&self, route: Option<Route>) {
        if *self.route.borrow() != route {
            self.route.send_replace(route);
        }
    }

    /// Opens a connection, and offers it as a tunnel or asks for a relay to `target`.
    pub async fn dial(&self, target: Option<&str>) -> Result<Dialled, LinkStatus> {
        let route = self.route.borrow().clone();
        let route = route.ok_or_else(|| LinkStatus::new(LinkState::Absent, ""))?;
        let zone = route.own_zone.clone();
        let greeting = match target.map(str::to_owned) {
            Some(target) => Message::Relay { zone, target },
            None => Message::Offer { zone },
        };

        let mut dialled = dial(&route, &self.proxies, &self.connector, &greeting).await?;
        dialled.tunnel.link = self.activity.clone();
        Ok(dialled)
    }

    pub fn dial_time(&self) -> Duration {
        self.observations.lock().dial_time
    }

    pub fn note_dial(&self, took: Duration, proxy: Option<String>) {
        let mut observations = self.observations.lock();
        observations.dial_time = took;
        observations.proxy = proxy;
    }

    pub fn note_answer(&self, round_trip: Duration) {
        self.activity.note_answer(round_trip);
        self.observations.lock().failure = None;
    }

    pub fn note_failure(&self, failure: LinkStatus) {
        self.observations.lock().failure = Some(failure);
    }

    pub fn note_full(&self) {
        self.observations.lock().full_at = Some(Instant::now());
    }

    /// A failure shows only when no tunnel has answered for a while, so a reload does not.
    pub fn status(&self) -> LinkStatus {
        let seen = self.observations.lock();
        let answered_at = self.activity.heard_at();
        if !is_recent(answered_at) {
            return match (&seen.failure, answered_at) {
                (Some(failure), _) => failure.clone(),
                (None, Some(_)) => LinkStatus::new(LinkState::Silent, "its tunnels do not answer"),
                (None, None) => LinkStatus::new(LinkState::Absent, ""),
            };
        }
        if is_recent(seen.full_at) {
            return LinkStatus::new(LinkState::Full, "");
        }
        let proxy = seen
            .proxy
            .as_ref()
            .map(|proxy| format!("through the proxy {proxy}"));
        LinkStatus::new(LinkState::Up, proxy.unwrap_or_default())
    }

    pub fn report(&self, withdrawal: Option<&str>) -> TunnelLink {
        let status = match withdrawal {
            Some(reason) => LinkStatus::new(LinkState::NotServing, reason),
            None => self.status(),
        };
        status.into_link(&self.zone, &self.key)
    }
}
