//! The step `grow`, and what it measures while proxies start.

use super::{Collected, NEXT_SERVICE};
use crate::{changes::Change, fleet::Fleet, report::Report, scenario::Grow};
use anyhow::{Result, ensure};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;

/// The pause between two new instances of services in use.
const ADDITION_PAUSE: Duration = Duration::from_secs(2);

impl Fleet {
    pub(super) async fn grow_to(&self, grow: &Grow) -> Result<Report> {
        let is_adding = AtomicBool::new(grow.batches);
        let (report, additions) = tokio::join!(
            self.start_instances(grow, &is_adding),
            self.add_used_instances(&is_adding),
        );
        let mut report = report?;

        if grow.batches {
            let mut collected = Collected::default();
            for change in additions {
                self.collect(&change, grow.timeout.0, &mut collected).await;
            }
            report.propagation = Some(collected.propagation());
        }
        Ok(report)
    }

    async fn start_instances(&self, grow: &Grow, is_adding: &AtomicBool) -> Result<Report> {
        let measure = self.measure();
        let new = self.grow(grow.instances, grow.timeout.0).await;
        is_adding.store(false, Ordering::Relaxed);
        let connect = self.configured_after(new?, measure.start, false);

        if grow.batches {
            let service = self.topology.unused().start;
            let mut batch = Collected::default();
            self.await_batch(service, grow.timeout.0, &mut batch)
                .await?;
            ensure!(batch.missed == 0, "{} proxies got no batch", batch.missed);
        }
        Ok(Report {
            connect: Some(connect),
            ..self.measured("grow", &measure)
        })
    }

    /// Adds instances to services that configured proxies use, and waits for none of them.
    async fn add_used_instances(&self, is_adding: &AtomicBool) -> Vec<Arc<Change>> {
        let count = self.topology.services();
        let mut services = (0..).map(|turn| turn * NEXT_SERVICE % count);
        let mut additions = Vec::new();
        while is_adding.load(Ordering::Relaxed) {
            let used = services.by_ref().take(count).find_map(|service| {
                let mut clients = self.reaching(service);
                clients.retain(|n| self.proxies[*n].configured.load(Ordering::Acquire));
                (!clients.is_empty()).then_some((service, clients))
            });

            if let Some((service, clients)) = used {
                let n = self.shared.next_extra();
                let address = self.topology.address_of_extra(n);
                let change = Change::endpoint_added(service, &address, clients);
                self.begin(&change);
                let instance = self.topology.extra(n, service);
                if self.api.put(&instance, self.topology.mesh()).await.is_ok() {
                    change.answer();
                    additions.push(change);
                } else {
                    self.forget(&change);
                    let failed = &self.counters().failed_writes;
                    failed.fetch_add(1, Ordering::Relaxed);
                }
            }
            sleep(ADDITION_PAUSE).await;
        }
        additions
    }
}
