//! Keeps the firewall of the scope `mesh` in line with what the own Envoy serves.
//!
//! `stages` says when that begins and ends. Until it has said either, the kernel and the stored
//! list stay as they are. The relay learns of each delivery, because some of its ACKs wait for one.

use super::{PartContext, RelayDriver, memory};
use anyhow::ensure;
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_firewall::{
    config::{Config, Scope},
    interception::{GUARD_SOCKET, GuardClient, GuardError, Interception},
};
use ikada_net::backoff::Backoff;
use ikada_relay::{EnvoyRole, FirewallEvent, FirewallList, SessionEvent};
use ipnet::IpNet;
use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::sync::watch;

const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Why the firewall may not be as the sidecar needs it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FirewallFault {
    GuardUnreachable,
    /// The guard has not taken the first list yet, or has failed with the last one.
    ListUndelivered,
}

#[derive(Clone, Copy, PartialEq)]
enum FirewallGoal {
    Intercept,
    Release,
}

/// A goal, with a number that tells it from the same one before and after the other.
#[derive(Clone, Copy, PartialEq)]
struct NumberedGoal {
    goal: FirewallGoal,
    number: u64,
}

struct InterceptorState {
    wanted: Option<NumberedGoal>,
    /// The last goal that the kernel has reached.
    reached: Option<NumberedGoal>,
    fault: Option<FirewallFault>,
}

impl InterceptorState {
    fn wants(&self, goal: FirewallGoal) -> bool {
        self.wanted.is_some_and(|it| it.goal == goal)
    }

    fn has_reached(&self, goal: FirewallGoal) -> bool {
        self.wants(goal) && self.reached == self.wanted
    }
}

pub struct Interceptor {
    driver: Arc<RelayDriver>,
    workload: String,
    /// The rules redirect these as a whole.
    virtual_ips: Vec<IpNet>,
    state: watch::Sender<InterceptorState>,
    warning: ThrottledWarning,
}

/// Returns `None` unless the scope is `mesh`. The relay must have been started.
#[tracing::instrument(name = "interceptor", level = "debug", skip_all)]
pub fn start(
    redirect: Option<&Config>,
    workload: &str,
    context: &mut PartContext<'_>,
) -> anyhow::Result<Option<Arc<Interceptor>>> {
    let Some(config) = redirect.filter(|it| it.scope == Scope::Mesh) else {
        return Ok(None);
    };
    ensure!(
        context.driver.has_relay(),
        "transparent proxying with the scope mesh needs delta xDS: unset \
         KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT"
    );

    let interceptor = Arc::new(Interceptor {
        driver: context.driver.clone(),
        workload: workload.to_owned(),
        virtual_ips: config.redirect.virtual_ips.0.clone(),
        state: watch::Sender::new(InterceptorState {
            wanted: None,
            reached: None,
            fault: Some(FirewallFault::GuardUnreachable),
        }),
        warning: ThrottledWarning::default(),
    });
    context.tasks.spawn(interceptor.clone().run());
    Ok(Some(interceptor))
}

impl Interceptor {
    /// From now on the kernel redirects what Envoy serves, as soon as that has its listeners.
    pub fn start(&self) {
        if self.set_goal(FirewallGoal::Intercept) {
            self.tell_relay(FirewallEvent::Started);
        }
    }

    /// Waits until the kernel has had a list since [`Interceptor::start`].
    pub async fn in_force(&self) {
        self.until(|it| it.has_reached(FirewallGoal::Intercept))
            .await;
    }

    /// Returns when the kernel redirects no new connection. That goes on if this is cancelled.
    pub async fn release(&self) {
        if self.set_goal(FirewallGoal::Release) {
            self.tell_relay(FirewallEvent::Released);
        }
        self.until(|it| it.has_reached(FirewallGoal::Release)).await;
    }

    pub fn fault(&self) -> Option<FirewallFault> {
        let state = self.state.borrow();
        let awaits_list = state.wants(FirewallGoal::Intercept) && state.reached != state.wanted;
        let undelivered = awaits_list.then_some(FirewallFault::ListUndelivered);
        state.fault.or(undelivered)
    }

    /// Returns true if the goal is new.
    fn set_goal(&self, goal: FirewallGoal) -> bool {
        self.state.send_if_modified(|state| {
            if state.wants(goal) {
                return false;
            }
            let number = state.wanted.map_or(0, |it| it.number + 1);
            state.wanted = Some(NumberedGoal { goal, number });
            true
        })
    }

    async fn until(&self, is_done: impl FnMut(&InterceptorState) -> bool) {
        // The sender lasts as long as `self`.
        let _ = self.state.subscribe().wait_for(is_done).await;
    }

    fn tell_relay(&self, event: FirewallEvent) {
        let event = SessionEvent::Firewall(event);
        self.driver.handle_for(EnvoyRole::Own, event);
    }

    fn on_error(&self, fault: FirewallFault, error: &GuardError) {
        self.state.send_modify(|state| state.fault = Some(fault));
        self.warning
            .log(format_args!("the proxy is not ready: {error}"));
    }

    async fn run(self: Arc<Self>) {
        let mut backoff = RETRY;
        loop {
            let Err(error) = self.follow(&mut backoff).await;
            self.on_error(FirewallFault::GuardUnreachable, &error);
            backoff.wait().await;
        }
    }

    /// Serves one connection to the guard, which begins with the whole list.
    async fn follow(&self, backoff: &mut Backoff) -> Result<!, GuardError> {
        let mut guard = GuardClient::connect(Path::new(GUARD_SOCKET), &self.workload).await?;
        tracing::info!("connected to `ikada-dp firewall`");
        self.state.send_modify(|state| state.fault = None);

        // These two say what this connection has delivered.
        let mut reached = None;
        let mut revision = None;
        loop {
            let wanted = self.state.borrow().wanted;
            let result = match wanted.map(|it| it.goal) {
                Some(FirewallGoal::Release) if reached != wanted => guard.release().await,
                goal => {
                    let known = revision.filter(|_| reached == wanted);
                    let intercepts = goal == Some(FirewallGoal::Intercept);
                    let list = tokio::select! {
                        error = guard.closed() => return Err(error),
                        () = self.until(|it| it.wanted != wanted) => continue,
                        list = self.next_list(known), if intercepts => list,
                    };
                    revision = Some(list.revision);
                    self.deliver(list, &mut guard).await
                }
            };

            match result {
                Ok(()) => {
                    reached = wanted;
                    backoff.reset();
                    self.state.send_modify(|state| {
                        state.reached = wanted;
                        state.fault = None;
                    });
                }
                // A new connection would count as a newer sidecar.
                Err(error @ GuardError::Failed(_)) => {
                    reached = None;
                    self.on_error(FirewallFault::ListUndelivered, &error);
                    backoff.wait().await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until Envoy can serve a list of another revision than the `known` one.
    async fn next_list(&self, known: Option<u64>) -> FirewallList {
        let driver = &self.driver;
        let has_news = || {
            driver.session_is(EnvoyRole::Own, |own| {
                known != Some(own.state().address_revision()) && own.serves_firewall_list()
            })
        };

        loop {
            driver.until(has_news).await;
            if let Some(list) = driver.read(|relay| relay.own().firewall_list()).flatten() {
                return list;
            }
        }
    }

    async fn deliver(&self, list: FirewallList, guard: &mut GuardClient) -> Result<(), GuardError> {
        let FirewallList {
            revision,
            rules,
            mut destinations,
        } = list;
        let is_virtual = |to: &SocketAddr| self.virtual_ips.iter().any(|it| it.contains(&to.ip()));
        destinations.retain(|to| !is_virtual(to) && !to.ip().is_unspecified());

        let interception = Interception {
            inbound_ports: rules.inbound_ports.clone(),
            strict_ports: rules.strict_ports.clone(),
            loopback_ports: rules.loopback_ports.clone(),
            destinations: destinations.into_iter().collect(),
            takes_outside: rules.takes_outside,
        };
        let destinations = interception.destinations.len();
        guard.intercept(interception).await?;
        memory::release_after(destinations);

        tracing::debug!(revision, destinations, ?rules, "the kernel has the list");
        self.tell_relay(FirewallEvent::Delivered { revision, rules });
        Ok(())
    }
}
