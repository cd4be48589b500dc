//! What a node does besides answering, by the part that it plays. A new task goes into the list of
//! those who run it, and gets a name, by which `/debug/pprof/goroutine` shows it.

mod absent;

use super::{Node, outside::Outside};
use crate::{
    cluster::{Instances, Monitor, Rebalancer, Reporter},
    diagnostics::Diagnostics,
    events,
    listen::ConnectionLimiter,
};
use anyhow::Result;
use ikada_backup::Backups;
use ikada_controllers::{
    ServiceOptions, certificates, run_ingresses, run_services,
    service_insights::run_service_insights, zone_trusts,
};
use ikada_model::{Kind, Mode};
use ikada_profiler::Tasks;
use ikada_proxies::Proxies;
use ikada_world::Replicator;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

impl Node {
    /// Runs a task that does not watch the stop token itself, and drops it when the node stops.
    pub(super) fn spawn_until_stop(
        &self,
        tasks: &Tasks,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.tracker.spawn(tasks.named(name, task));
    }

    /// Every node issues and renews the certificate of its servers, unless the operator gave each
    /// of them one.
    pub(super) fn run_certificate_issuer(&self, outside: &Outside, tasks: &Tasks) -> Result<()> {
        if let Some(issuer) =
            outside
                .certificates
                .issuer(&self.config, self.store.clone(), &self.hostname)?
        {
            self.tracker.spawn(tasks.named(
                "serving certificate",
                issuer.run(self.store.ready(), self.stop.clone()),
            ));
        }
        Ok(())
    }

    /// Every node looks after the proxies that are connected to it.
    pub(super) fn run_proxy_tasks(&self, tasks: &Tasks, proxies: &Arc<Proxies>) {
        let reconcile = proxies.clone().run_reconcile(self.stop.clone());
        let lost = self.lost.clone().drop_guard();
        // A global configures no proxies. The names in its Dataplanes are chosen by zones, and mean
        // something only in their networks.
        let has_proxies = self.config.mode != Mode::Global;
        let waiting = proxies.clone();
        let stop = self.stop.clone();
        let task = tasks.named("reconcile", async move {
            if has_proxies {
                stop.run_until_cancelled(waiting.first_lookups()).await;
            }
            reconcile.await;
            drop(lost);
        });
        // It shares the threads of the streams, so it publishes no faster than they send.
        self.tracker.spawn_on(task, &self.proxy_runtime);

        let limits = ikada_proxies::ArrivalLimits {
            per_second: self
                .config
                .dp
                .as_ref()
                .and_then(|dp| dp.new_streams_per_second),
            is_memory_short: Box::new(crate::memory::is_short),
        };
        let arrivals = proxies
            .clone()
            .run_arrivals(limits, tokio::runtime::Handle::current());
        let arrivals = self.stop.clone().run_until_cancelled_owned(arrivals);
        let task = tasks.named("arrivals", arrivals);
        self.tracker.spawn_on(task, &self.proxy_runtime);

        if has_proxies {
            let file = self.config.data_dir.join("hosts.json");
            self.tracker.spawn(
                tasks.named(
                    "DNS names in dataplanes",
                    proxies
                        .clone()
                        .run_hosts(self.config.dns_cache_ttl, file, self.stop.clone()),
                ),
            );
        }
        self.tracker.spawn(tasks.named(
            "external CAs",
            proxies.clone().run_external_cas(self.stop.clone()),
        ));
        self.tracker.spawn(tasks.named(
            "cache cleanup",
            proxies.clone().run_cache_cleanup(self.stop.clone()),
        ));
        self.tracker.spawn(tasks.named(
            "token revocations",
            proxies.clone().run_revocations(self.stop.clone()),
        ));
        self.tracker.spawn(tasks.named(
            "proven addresses",
            proxies.clone().run_addresses(self.stop.clone()),
        ));
        let forgetting = absent::keep_forgetting(self.store.clone());
        self.spawn_until_stop(tasks, "absent holders", forgetting);
        if self.config.bootstrap.hds_enabled {
            self.tracker.spawn(tasks.named(
                "health discovery",
                proxies.clone().run_health(self.stop.clone()),
            ));
        }
    }

    /// Every node with a DP server tells the others how many proxies it has, and releases some if
    /// that is more than its share.
    pub(super) fn run_rebalancing(
        &self,
        diagnostics: &Diagnostics,
        proxies: &Arc<Proxies>,
        connections: Arc<ConnectionLimiter>,
        interval: Duration,
    ) {
        let rebalancer = Arc::new(Rebalancer {
            cluster: self.cluster.clone(),
            store: self.store.clone(),
            agreement: self.agreement.clone(),
            proxies: proxies.clone(),
            connections,
            readiness: diagnostics.readiness.subscribe(),
        });
        let rebalancing = rebalancer.run(interval);
        self.spawn_until_stop(&diagnostics.debug.tasks, "rebalancing", rebalancing);
    }

    /// Every node writes its own backups and answers checks, also while it waits for its cluster.
    /// `serving` is cancelled when that wait ends.
    pub(super) fn run_checks_and_backups(
        &self,
        outside: &super::Outside,
        diagnostics: &Diagnostics,
        proxies: &Arc<Proxies>,
        monitor: Arc<Monitor>,
        serving: CancellationToken,
    ) -> Arc<Reporter> {
        let keys = self.config.encryption.clone();
        let metrics = diagnostics.metrics.backups.clone();
        let backups = self
            .config
            .backup
            .clone()
            .map(|settings| Backups::new(settings, self.store.clone(), keys, metrics));
        if let Some(backups) = &backups {
            self.tracker.spawn(
                diagnostics
                    .debug
                    .tasks
                    .named("backups", backups.clone().run(serving, self.stop.clone())),
            );
        }
        let reporter = Reporter::start(
            self.cluster.clone(),
            self.agreement.clone(),
            proxies.clone(),
            monitor,
            backups,
            self.cloud_failures.clone(),
            outside.reload_error.clone(),
        );
        diagnostics.reporter.set(reporter.clone()).ok();
        reporter
    }

    /// Every node tells the others its settings, and that its process lives: the leader closes what
    /// is left of one that does not.
    pub(super) fn run_announcement(&self, tasks: &Tasks) {
        self.tracker.spawn(tasks.named(
            "announce",
            self.agreement.clone().publish(self.stop.clone()),
        ));
    }

    /// Every node records whom it rejects, and the leader records who comes and goes.
    pub(super) fn run_events(&self, tasks: &Tasks, proxies: &Proxies) {
        let rejections = events::record_rejections(self.store.clone(), proxies);
        let is_global = self.config.mode == Mode::Global;
        let topology = events::record_topology(self.store.clone(), is_global);
        let availability = events::record_availability(self.store.clone(), is_global);
        let recording = async move { tokio::join!(rejections, topology, availability) };
        let recording = self.stop.clone().run_until_cancelled_owned(recording);
        self.tracker.spawn(tasks.named("events", recording));
    }

    /// What is done for the whole cluster. Every node starts these tasks, and each of them acts
    /// while its node leads.
    pub(super) fn run_leader_tasks(&self, tasks: &Tasks, proxies: &Arc<Proxies>) {
        self.tracker.spawn(tasks.named(
            "warnings about certificates",
            certificates::run(self.store.clone(), self.config.mode, self.stop.clone()),
        ));
        match self.config.mode {
            Mode::Zone { .. } => self.run_zone_tasks(tasks, proxies),
            // Dataplanes and insights there belong to the zones, which look after them.
            Mode::Global => {
                self.tracker.spawn(tasks.named(
                    "service insights",
                    run_service_insights(
                        self.store.clone(),
                        self.telemetry.metrics.clone(),
                        self.stop.clone(),
                    ),
                ));
                self.tracker.spawn(tasks.named(
                    "trust between zones",
                    zone_trusts::run(self.store.clone(), self.stop.clone()),
                ));
                let left = self
                    .store
                    .world()
                    .list(Kind::Dataplane)
                    .filter(|r| r.owner.as_ref().is_none_or(|o| o.kind != Kind::Zone))
                    .count();
                if left > 0 {
                    tracing::warn!(
                        "{left} Dataplanes remain from the time when this was a zone, and a \
                         global control plane does not clean them up. To delete them, start it \
                         once as a zone"
                    );
                }
            }
        }
    }

    pub(super) fn service_options(&self) -> ServiceOptions {
        let c = &self.config;
        ServiceOptions {
            zone: c.zone.clone(),
            grace: c.mesh_service_grace,
            by_workload: c.bootstrap.inbound_tags_disabled,
            cidr: c.mesh_service_cidr.clone(),
            external_cidr: c.mesh_external_service_cidr.clone(),
            multi_zone_cidr: c.mesh_multi_zone_service_cidr.clone(),
            legacy_cidr: Some(c.legacy_cidr.clone()),
            service_vips: c.service_vips,
            dns_domain: c.dns_domain.clone(),
        }
    }

    /// The leader of a zone looks after its Dataplanes, their insights, and its services.
    fn run_zone_tasks(&self, tasks: &Tasks, proxies: &Arc<Proxies>) {
        let c = &self.config;
        self.tracker
            .spawn(tasks.named("clean-up", proxies.clone().run_cleanup(self.stop.clone())));
        if c.cloud.route53.is_some() {
            let records = ikada_cloud::route53::run(
                self.store.clone(),
                self.agreement.current(),
                self.cloud_failures.clone(),
            );
            self.spawn_until_stop(tasks, "Route 53", records);
        }
        let instances = Instances(self.store.clone());
        self.tracker.spawn(tasks.named(
            "finalizer",
            proxies.clone().run_finalizer(
                move |world, timeout| instances.living(world, timeout),
                self.stop.clone(),
            ),
        ));
        let ingresses = run_ingresses(
            self.store.clone(),
            c.zone.clone(),
            c.zone_proxies.clone(),
            self.stop.clone(),
        );
        self.tracker
            .spawn(tasks.named("services of ingresses", ingresses));
        self.tracker.spawn(tasks.named(
            "services",
            run_services(
                self.store.clone(),
                self.completeness_check(),
                self.service_options(),
                self.telemetry.metrics.clone(),
                self.stop.clone(),
            ),
        ));
    }
}
