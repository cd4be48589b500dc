//! Starts the parts that one Envoy needs beside it. The `runner` then starts that Envoy.
//!
//! Each part has a `start`, which takes its configuration from `configs` and opens a span with the
//! part's name. A part opens its sockets, spawns its tasks, and may add what Envoy needs for it to
//! the `bootstrap` configuration.

use super::{
    RunSettings,
    configs::{self, PartConfigs},
};
use crate::{
    control_plane::{
        StreamForwarder, check_in, credentials, forwarding, own_addresses, token::Token,
    },
    envoy::{EnvoyBinary, bootstrap::EnvoyBootstrap, library::Library},
    host::{privileges, workdir::WorkDir},
    plain_text::{self, PlainTextCallers},
    plan::{
        Plan, PlanSettings, Proxy,
        outage::{self, LastGood, Reuse},
    },
    services::{
        access_log, application, dns, opa, probes, rate_limit,
        readiness::{self, Readiness},
        send, telemetry,
    },
    stages::{StageDriver, StageState, Step},
    tunnels::IngressTunnels,
    xds::{
        PartContext, RelayDriver, denials, first_use, interceptor,
        relay::{self, TakeoverNotice},
    },
};
use ikada_dp_common::{admin::AdminAddress, tasks::TaskSet};
use ikada_dp_firewall::config::Scope;
use ikada_enroll::check_in::ProxyName;
use ikada_relay::{FallbackSource, SavedConfiguration};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};
use tracing::{Instrument, debug_span};

/// What one Envoy starts with, and the parts that run beside it.
pub struct Prepared {
    pub plan: Plan,
    /// The plan's bootstrap configuration, with the edits of the parts.
    pub bootstrap: EnvoyBootstrap,
    /// It is preloaded into Envoy.
    pub library: Option<Library>,
    /// The parts end when this is dropped.
    pub tasks: TaskSet,
    pub driver: Arc<RelayDriver>,
    pub readiness: Arc<Readiness>,
    pub token: Option<Token>,
    /// This and the notice are `None` if Envoy connects to the control plane itself.
    pub forwarder: Option<Arc<StreamForwarder>>,
    pub takeover_notice: Option<TakeoverNotice>,
    /// Only a sidecar with the scope `mesh` has it. The `runner` starts it.
    pub stages: Option<Arc<StageDriver>>,
    /// Only an ingress has them. The `runner` starts them.
    pub tunnels: Option<IngressTunnels>,
    /// Only a sidecar with a relay has them.
    callers: Option<Arc<PlainTextCallers>>,
    name: ProxyName,
}

impl Prepared {
    pub fn admin(&self) -> Option<&AdminAddress> {
        self.bootstrap.admin()
    }

    fn step(&self) -> Step {
        let stages = self.stages.as_ref();
        stages.map_or(Step::Joined, |stages| stages.state.step())
    }

    /// Saves what has not been saved, unless the disk takes too long.
    pub async fn flush(&self) {
        self.driver.flush().await;
        self.save_callers().await;
    }

    pub async fn save_callers(&self) {
        if let Some(callers) = &self.callers {
            callers.save().await;
        }
    }

    pub fn drain_tunnels(&self) {
        if let Some(tunnels) = &self.tunnels {
            tunnels.drain();
        }
    }

    /// How long a stop has to drain. A machine that redirects nothing needs no drain.
    pub fn drain_time(&self, settings: &RunSettings) -> Duration {
        if self.step().is_idle() {
            Duration::ZERO
        } else {
            settings.envoy.drain_time
        }
    }

    /// `leave` ends the redirection of the scope `all` during the drain, and the application could
    /// not read mTLS. A sidecar with the scope `mesh` has its own steps for this.
    pub async fn unlist_if_leaving(&self, dir: &WorkDir) {
        if let Some(forwarder) = &self.forwarder
            && self.stages.is_none()
            && dir.path().join(check_in::LEAVING_FILE).exists()
        {
            check_in::unlist(forwarder, &self.name).await;
        }
    }

    /// Tells the control plane that no other Envoy follows this one under its name.
    pub async fn announce_stop(&self, dir: &WorkDir) {
        if let Some(forwarder) = &self.forwarder {
            check_in::announce_stop(forwarder, self.name.clone(), self.leaves(dir)).await;
        }
    }

    /// Whether the proxy stops for good.
    pub fn leaves(&self, dir: &WorkDir) -> bool {
        self.step() == Step::Left || dir.path().join(check_in::LEAVING_FILE).exists()
    }
}

/// `epoch` counts the hot restarts so far. Only the first Envoy of a process has no `plan` yet.
/// `saved` is the xDS configuration that an earlier relay has passed on.
pub async fn prepare(
    settings: &RunSettings,
    binary: &Path,
    dir: &WorkDir,
    epoch: u32,
    plan: Option<Plan>,
    saved: Option<&SavedConfiguration>,
) -> anyhow::Result<Prepared> {
    let envoy = EnvoyBinary::new(binary, &settings.plan.library);
    let mut context = PartContext {
        dir,
        driver: Arc::default(),
        tasks: TaskSet::default(),
    };

    // 1. Read who the proxy is.
    let (proxy, last_good) = read_proxy(&settings.plan, plan.as_ref()).await?;
    use_capability(&proxy, settings.reload_step.is_some())?;

    // 2. Start what needs no control plane. A machine whose DNS is redirected must resolve other
    //    names during an outage.
    let dns = dns::start(configs::dns(settings, &proxy, dir), &mut context);
    watch_firewall(&proxy, &mut context.tasks);

    // 3. Get the plan, which has the bootstrap configuration, from a node or from the disk.
    let began = Instant::now();
    let (plan, fallback) = match plan {
        Some(plan) => (plan, Some(FallbackSource::Predecessor)),
        None => outage::first_plan(&settings.plan, &proxy, &envoy, dir, last_good)
            .await
            // Its warning is repeated beside the error, because it may be the cause.
            .inspect_err(|_| drop(check_user(&proxy)))?,
    };
    let mut bootstrap = plan.bootstrap.envoy.clone();
    let token = Token::load(&settings.plan.token, dir)?;
    let mesh_rules = proxy.redirect.as_ref().filter(|it| it.scope == Scope::Mesh);
    let stages = mesh_rules.map(|_| StageState::load(settings.plan.state_dir()).map(Arc::new));
    let stages = stages.transpose()?;
    let configs = PartConfigs {
        settings,
        proxy: &proxy,
        plan: &plan,
        token: token.as_ref(),
        envoy: &envoy,
        dir,
        driver: context.driver.clone(),
        epoch,
        saved,
        stages: stages.as_deref(),
    };

    // 4. Lead Envoy's xDS through the relay to the nodes, and prepare for their outage.
    credentials::start(configs.credentials()?, &mut context.tasks);
    let mut forwarder = None;
    let mut takeover_notice = None;
    if configs.needs_forwarding() {
        let forwarders =
            forwarding::start(configs.forwarding(), &mut bootstrap, &mut context.tasks)?;
        forwarder = Some(forwarders.own.clone());
        if let Some(config) = configs.addresses() {
            own_addresses::start(config, forwarders.own.clone(), &mut context.tasks)?;
        }
        takeover_notice = Some(relay::start(configs.relay(), forwarders, &mut context)?);
    }
    outage::start(configs.outage(), fallback, &mut context);
    let interceptor = interceptor::start(proxy.redirect.as_ref(), &proxy.workload, &mut context)?;

    // 5. Hold connections until their service is loaded, and close those of denied clients. Both
    //    need the relay, and use the library in Envoy. The same reports of Envoy show the
    //    callers in plain text.
    let mut library = first_use::start(configs.first_use(), &mut bootstrap, &mut context)?;
    let mut callers = None;
    if let Some(forwarder) = &forwarder
        && configs.is_sidecar()
        && bootstrap.mode().has_relay()
    {
        let config = configs.plain_text(stages.clone());
        let callers = callers.insert(plain_text::start(config, forwarder.clone(), &mut context));
        denials::start(
            configs.denials(callers.clone()),
            &mut bootstrap,
            &mut library,
            &mut context,
        )
        .await?;
        // The watch of the application starts later, in `supervise`.
        application::add_runtime_layer(&mut bootstrap)?;
    }

    // 6. Answer readiness checks and the kubelet's probes. Readiness waits for OPA policies.
    let mut authorizer = None;
    if configs.is_sidecar() && ikada_rego::has_evaluator() {
        authorizer = opa::start(configs::documents(settings, dir), &mut context);
    }
    let config = configs.readiness(&dns, authorizer, interceptor.clone());
    let readiness = readiness::start(config, &context.driver, &mut context.tasks)?;
    if let Some(config) = configs.probes()? {
        probes::start(config, &mut context.tasks).await?;
    }
    log_plan(&configs, &readiness, began);

    // 7. Start the services that only a sidecar has.
    if configs.is_sidecar() {
        access_log::start(&configs.access_log(), &mut context.tasks)?;
        let config = settings.services.rate_limit.as_ref();
        let limiter = rate_limit::start(config, dir, &mut context.tasks)?;
        telemetry::start(configs.telemetry(&dns, limiter), &mut context);

        if let Err(e) = send::start(configs.send(&dns, &readiness), &mut bootstrap, &mut context) {
            tracing::warn!("cannot send calls for `ikadactl why --send`: {e:#}");
        }
    }

    // 8. Prepare to move the machine's traffic into the mesh, and out of it.
    let stages = match (&stages, mesh_rules, &forwarder, &interceptor) {
        (Some(state), Some(rules), Some(forwarder), Some(interceptor)) => {
            Some(Arc::new(StageDriver {
                state: state.clone(),
                proxy: configs.proxy_name(),
                forwarder: forwarder.clone(),
                interceptor: interceptor.clone(),
                readiness: readiness.clone(),
                admin: bootstrap.admin().cloned(),
                redirect_ports: [rules.redirect.inbound.port, rules.redirect.outbound.port],
                drain_time: settings.envoy.drain_time,
                work_dir: dir.path().to_owned(),
            }))
        }
        _ => None,
    };

    // 9. Prepare an ingress's tunnels.
    let tunnels = (configs.tunnels().zip(forwarder.clone()))
        .map(|(config, forwarder)| IngressTunnels::new(config, forwarder, readiness.clone()));

    Ok(Prepared {
        stages,
        tunnels,
        callers,
        name: configs.proxy_name(),
        plan,
        bootstrap,
        library,
        tasks: context.tasks,
        driver: context.driver,
        readiness,
        token,
        forwarder,
        takeover_notice,
    })
}

/// Takes the identity from the `plan`. Without one it reads the definition, and also returns what
/// the last run has saved for an outage.
async fn read_proxy(
    settings: &PlanSettings,
    plan: Option<&Plan>,
) -> anyhow::Result<(Proxy, Option<LastGood>)> {
    let (identity, last_good) = match plan {
        Some(plan) => (Some(plan.identity.clone()), None),
        None => (None, outage::read(settings)),
    };
    let last_address = last_good.as_ref().and_then(|it| it.own_address);

    let proxy = Proxy::read(settings, identity, last_address).await?;
    check_user(&proxy)?;
    Ok((proxy, last_good))
}

/// With the scope `mesh`, Envoy needs a part of `CAP_NET_RAW`. A process cannot gain it in a
/// reload, which must not fail for that.
fn use_capability(proxy: &Proxy, is_reload: bool) -> anyhow::Result<()> {
    if !proxy.has_mesh_scope() {
        return Ok(());
    }
    if privileges::can_bind_any_address() {
        if let Err(error) = privileges::give_up_raw_sockets() {
            tracing::warn!(
                %error,
                "cannot take raw sockets away from Envoy; a systemd unit needs \
                 SystemCallFilter=seccomp"
            );
        }
        return Ok(());
    }

    anyhow::ensure!(
        is_reload,
        "with `scope: mesh`, ikada-dp needs the capability CAP_NET_RAW, so that the application \
         sees its clients' addresses. Add it to AmbientCapabilities= and CapabilityBoundingSet= of \
         the systemd unit, or start ikada-dp with `setpriv --reuid ikada-dp --regid ikada-dp \
         --init-groups --inh-caps +net_raw --ambient-caps +net_raw`"
    );
    tracing::warn!(
        "the application sees 127.0.0.6 instead of its clients' addresses until the sidecar \
         restarts with the capability CAP_NET_RAW"
    );
    Ok(())
}

/// Warns if the firewall's rules are probably for another user.
fn check_user(proxy: &Proxy) -> anyhow::Result<()> {
    if let Some(hint) = proxy.check_user()? {
        tracing::warn!("{hint}");
    }
    Ok(())
}

/// Reports when the rules of a machine's transparent proxy are gone. Nothing removes those of a
/// Pod, and those of a CNI plugin would not be recognized.
fn watch_firewall(proxy: &Proxy, tasks: &mut TaskSet) {
    if proxy.is_transparent() && !proxy.is_injected {
        let scope = proxy.redirect.as_ref().map_or(Scope::All, |it| it.scope);
        tasks.spawn(ikada_dp_firewall::watch(scope).instrument(debug_span!("firewall")));
    }
}

fn log_plan(configs: &PartConfigs<'_>, readiness: &Readiness, began: Instant) {
    let plan = configs.plan;
    tracing::info!(
        name = %plan.identity.name,
        mesh = %plan.identity.mesh,
        work_dir = %configs.dir.path().display(),
        readiness = %readiness.address,
        ms = began.elapsed().as_millis() as u64,
        "{} the bootstrap configuration from {} for {}",
        if plan.reuse == Reuse::AtOnce { "reusing" } else { "got" },
        plan.bootstrap.node(),
        configs.envoy.path.display()
    );
}
