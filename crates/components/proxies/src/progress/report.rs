//! Builds the report of `/propagation` and `ikadactl inspect propagation`: the latest changes,
//! their timings, and the proxies that are pending.

use crate::{
    Proxies, ProxyId,
    progress::{
        changes::{HISTORY, LatencyHistogram, Record},
        sync::Waiting,
    },
};
use ikada_api_types::propagation::{
    ChangeReport, Figures, PropagationReport, ResourceReport, SlowReport, StagesReport,
    WaitingProxy, WaitingReport,
};
use ikada_metrics::Stage;
use ikada_metrics::{Line, Observed};
use ikada_model::JsonExt;
use std::{collections::HashMap, sync::atomic::Ordering, time::Duration};

/// The default number of changes in a report.
const SHOWN: usize = 20;
/// The most pending proxies that are named for one change.
const NAMED: usize = 10;

fn ms(d: Duration) -> f64 {
    (d.as_secs_f64() * 1e6).round() / 1e3
}

fn figures(histogram: &LatencyHistogram) -> Option<Figures> {
    Some(Figures {
        p50_ms: ms(histogram.quantile(0.5)?),
        p99_ms: ms(histogram.quantile(0.99)?),
        max_ms: ms(histogram.max()),
    })
}

fn names(id: &ProxyId) -> (String, String) {
    (id.mesh.to_string(), id.name.to_string())
}

fn change_report(record: &Record) -> ChangeReport {
    let outcome = record.outcome();
    let stage = |s| figures(&record.histogram(s));
    let resource = |t: &crate::progress::changes::Touched| ResourceReport {
        change: t.change.to_owned(),
        kind: t.key.kind.name().to_owned(),
        mesh: t.key.mesh.to_string(),
        name: t.key.name.to_string(),
    };
    ChangeReport {
        revision: record.revision,
        committed: record.at.to_string(),
        resources: record.touched.iter().map(resource).collect(),
        more_resources: record.resources - record.touched.len(),
        woken: outcome.affected,
        acknowledged: outcome.acknowledged,
        unchanged: outcome.unchanged,
        left: outcome.left,
        pending: outcome.pending(),
        waiting: WaitingReport::default(),
        stages: StagesReport {
            plan: stage(Stage::Plan),
            generate: stage(Stage::Generate),
            send: stage(Stage::Send),
            ack: stage(Stage::Ack),
            total: stage(Stage::Total),
        },
        slowest: outcome
            .slowest
            .iter()
            .map(|(d, id)| (names(id), ms(*d)))
            .map(|((mesh, name), ms)| SlowReport { mesh, name, ms })
            .collect(),
    }
}

/// The version of a client, as the value of a metric's label.
fn client_version(metadata: &ikada_envoy::ProxyMetadata) -> &str {
    let version = metadata.version["kumaDp"]["version"].text();
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-+".contains(c);
    match version {
        v if v.is_empty() || v.len() > 32 || !v.chars().all(plain) => "unknown",
        v if v.contains("preview") => "preview",
        v => v,
    }
}

impl Proxies {
    /// Collects the values that are computed when the metrics are scraped.
    pub fn observed(&self) -> Observed {
        self.observe_caches();
        let mut observed = Observed {
            interned: self.configure.interner.len(),
            catalogue_bytes: self.configure.catalogue_bytes.load(Ordering::Relaxed),
            ca_lookups: self.certificates.ca_lookups(),
            ..Observed::default()
        };
        for waiting in [
            Waiting::Generate,
            Waiting::Failed,
            Waiting::Send,
            Waiting::Ack,
            Waiting::Rejected,
        ] {
            observed.waiting.insert(waiting.name(), 0);
        }
        for proxy in self.all() {
            *observed
                .clients
                .entry(client_version(proxy.metadata()).to_owned())
                .or_default() += 1;
            if let Some(waiting) = proxy.sync.lock().stage() {
                *observed.waiting.entry(waiting.name()).or_default() += 1;
            }
            if let Some(end) = proxy
                .certificates
                .expiration()
                .map(|end| end.0 / 1_000_000_000)
            {
                let first = observed
                    .expirations
                    .entry(proxy.id.mesh.to_string())
                    .or_insert(end);
                *first = end.min(*first);
            }
        }
        observed
    }

    /// Describes the streams for the list of the process's tasks.
    pub fn lines(&self) -> Vec<Line> {
        let line = |proxy: &std::sync::Arc<crate::Proxy>| {
            let sync = proxy.sync.lock();
            let state = match sync.waits().last() {
                None => "in step".to_owned(),
                Some((revision, waiting, _)) => {
                    format!("revision {revision} waits for: {}", waiting.name())
                }
            };
            let detail = format!("stream {}, {sync}", proxy.stream_id);
            Line {
                path: vec!["stream".into(), "ads".into(), proxy.id.to_string()],
                state,
                detail,
            }
        };
        self.all().iter().map(line).collect()
    }

    /// The latest changes, `last` of them at most.
    pub fn propagation_report(&self, last: Option<usize>) -> PropagationReport {
        let records = self
            .progress
            .changes
            .latest(last.unwrap_or(SHOWN).clamp(1, HISTORY));
        let mut changes: Vec<_> = records.iter().map(|r| change_report(r)).collect();
        let places: HashMap<u64, usize> = records
            .iter()
            .enumerate()
            .map(|(n, r)| (r.revision, n))
            .collect();
        let all = self.all();
        for proxy in &all {
            let waits: Vec<_> = proxy
                .sync
                .lock()
                .waits()
                .map(|(revision, waiting, why)| (revision, waiting, why.map(str::to_owned)))
                .collect();
            for (revision, waiting, why) in waits {
                let Some(change) = places.get(&revision).and_then(|n| changes.get_mut(*n)) else {
                    continue;
                };
                change.waiting.count(waiting);
                if change.waiting.proxies.len() < NAMED {
                    let reason = if waiting == Waiting::Failed {
                        proxy.state.lock().error.clone()
                    } else {
                        why
                    };
                    let (mesh, name) = names(&proxy.id);
                    change.waiting.proxies.push(WaitingProxy {
                        mesh,
                        name,
                        waiting,
                        reason,
                    });
                }
            }
        }
        PropagationReport {
            instance: self.options.instance_id.clone(),
            proxies: all.len(),
            changes,
        }
    }
}
