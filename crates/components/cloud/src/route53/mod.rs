//! Writes the host names and virtual IPs of services to a hosted zone, for proxies that bind their
//! outbounds and have no DNS of their own.

mod api;
mod plan;

use crate::{Failures, aws::Aws};
use anyhow::{Context, Result};
use api::HostedZone;
use ikada_config::{Config, Route53};
use ikada_model::{JsonExt, Kind};
use ikada_net::backoff::Backoff;
use ikada_policy::legacy::addresses::{self, Table};
use ikada_world::{Replicator, World};
use ikada_zone_state::CLUSTER_ID;
use plan::Names;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

const TASK: &str = "write to Route 53";
/// Without a change in the mesh, the hosted zone is read again after this many intervals.
const REREAD: u32 = 30;
/// The most names in one change. Route 53 allows 32,000 characters of values in it.
const BATCH: usize = 50;
/// The longest wait after failures.
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The names of all meshes, and those that are left out because they have several addresses. A
/// proxy of one mesh may have bound another service to the address of the other mesh.
fn names(world: &World, legacy_domain: &str) -> (Names, BTreeSet<String>) {
    let mut all = Names::new();
    let mut ambiguous = BTreeSet::new();
    let mut add = |name: &str, address: &str| {
        if let Ok(address) = address.parse()
            && *all.entry(name.to_ascii_lowercase()).or_insert(address) != address
        {
            ambiguous.insert(name.to_ascii_lowercase());
        }
    };
    for mesh in world.list(Kind::Mesh) {
        let kinds = [
            Kind::MeshService,
            Kind::MeshExternalService,
            Kind::MeshMultiZoneService,
        ];
        for status in kinds
            .into_iter()
            .flat_map(|kind| world.list_in(kind, mesh.name()))
            .map(|service| world.status_of(service))
        {
            let hosts = status["addresses"]
                .items()
                .iter()
                .filter_map(|address| address["hostname"].as_str());
            hosts.for_each(|host| {
                add(
                    host,
                    ikada_admission::import::vip(&status).unwrap_or_default(),
                )
            });
        }
        // The host of an ExternalService is a real name, which the proxies themselves must resolve.
        for (key, entry) in Table::of(world, mesh.name())
            .entries
            .into_iter()
            .filter(|(key, _)| !key.starts_with(addresses::HOST))
        {
            addresses::names(&key, legacy_domain)
                .iter()
                .for_each(|name| add(name, &entry.address));
        }
    }
    all.retain(|name, _| !ambiguous.contains(name));
    (all, ambiguous)
}

#[derive(Default)]
struct Writer {
    aws: Arc<Aws>,
    /// The names of the last complete update, and its time.
    written: Option<(Names, Instant)>,
    /// The names that were last reported, by the reason for leaving them out.
    reported: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Writer {
    fn report(&mut self, why: &'static str, names: BTreeSet<String>) {
        if !names.is_empty() && self.reported.get(why) != Some(&names) {
            let first = names
                .iter()
                .take(10)
                .cloned()
                .collect::<Vec<_>>()
                .join(", ");
            tracing::warn!(
                count = names.len(),
                "Route 53 does not get names that {why}: {first}"
            );
        }
        self.reported.insert(why, names);
    }

    async fn update(
        &mut self,
        store: &dyn Replicator,
        config: &Config,
        settings: &Route53,
    ) -> Result<()> {
        // A leader that was deposed must not write what it last knew.
        let world = store.linearizable().await?;
        let domain = config.dns_domain.clone();
        let cluster = world
            .find(Kind::Config, "", CLUSTER_ID)
            .and_then(|id| id.spec.value()["config"].as_str());
        let owner = settings
            .owner
            .clone()
            .or(cluster.map(|id| format!("{id}/{}", config.zone)))
            .context("the cluster has no id yet")?;
        let (wanted, ambiguous) =
            tokio::task::spawn_blocking(move || names(&world, &domain)).await?;
        self.report("have different addresses in different meshes", ambiguous);
        if self.written.as_ref().is_some_and(|(written, at)| {
            *written == wanted && at.elapsed() / REREAD < settings.refresh_interval
        }) {
            return Ok(());
        }
        self.written = None;
        let aws = self.aws.clone();
        let zone = HostedZone {
            aws: &aws,
            id: &settings.hosted_zone_id,
        };
        let domain = zone.domain().await?;
        let plan = plan::plan(&wanted, &zone.records().await?, &domain, &owner);
        self.report("have records of another owner", plan.taken);
        self.report(
            "are not below the hosted zone's domain",
            wanted
                .keys()
                .filter(|name| !plan::fits(name, &domain))
                .cloned()
                .collect(),
        );
        let mut outcome = Ok(());
        for batch in plan.changes.chunks(BATCH) {
            if !*store.leadership().borrow() {
                return outcome;
            }
            // One rejected batch does not hold up the others.
            let changed = zone.change(&batch.concat()).await;
            outcome =
                outcome.and(changed.inspect(|()| {
                    tracing::info!(names = batch.len(), "updated records in Route 53")
                }));
        }
        outcome.map(|()| self.written = Some((wanted, Instant::now())))
    }
}

/// Keeps the hosted zone up to date while this node leads, until dropped.
pub async fn run(store: Arc<dyn Replicator>, config: Arc<Config>, failures: Arc<Failures>) {
    let Some(settings) = &config.cloud.route53 else {
        return;
    };
    let mut writer = Writer::default();
    let interval = settings.refresh_interval;
    let mut backoff = Backoff::new(interval, MAX_BACKOFF.max(interval));
    loop {
        backoff.wait().await;
        if !*store.leadership().borrow() {
            writer.written = None;
            backoff.reset();
            failures.record(TASK, None);
            continue;
        }
        let outcome = writer.update(&*store, &config, settings).await;
        failures.record(TASK, outcome.as_ref().err().map(|e| format!("{e:#}")));
        match outcome {
            Ok(()) => backoff.reset(),
            Err(e) => {
                tracing::warn!(
                    hosted_zone = settings.hosted_zone_id,
                    "cannot update Route 53, trying again: {e:#}"
                );
            }
        }
    }
}
