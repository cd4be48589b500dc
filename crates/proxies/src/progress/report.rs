//! What `/propagation` and `ikadactl inspect propagation` show: the latest changes, what they woke, where the time went, and who does not have them.

use crate::{
    Proxies, ProxyId,
    progress::{
        changes::{REMEMBERED, Record, Spread},
        sync::Waiting,
    },
};
use ikada_metrics::Stage;
use ikada_metrics::{Line, Observed};
use serde::Serialize;
use std::{collections::HashMap, time::Duration};

/// Changes that are shown unless another number is asked for.
const SHOWN: usize = 20;
/// Proxies of a change that are named as waiting.
const NAMED: usize = 10;

/// The answer.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PropagationReport {
    /// The control plane whose proxies these are.
    pub instance: String,
    /// Proxies that are connected to it.
    pub proxies: usize,
    /// Latest first.
    pub changes: Vec<ChangeReport>,
}

/// One change.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangeReport {
    /// As in the header `Ikada-Revision` of the write.
    pub revision: u64,
    /// When this node had applied it.
    pub committed: String,
    /// The first of its resources.
    pub resources: Vec<ResourceReport>,
    /// Resources that are not named.
    pub more_resources: usize,
    /// Proxies that it concerns.
    pub woken: usize,
    /// Proxies that acknowledged it.
    pub acknowledged: usize,
    /// Proxies whose configuration turned out to be what it was.
    pub unchanged: usize,
    /// Proxies that went away before they had it.
    pub left: usize,
    /// Proxies that do not have it yet.
    pub pending: usize,
    /// What those wait for.
    pub waiting: WaitingReport,
    /// Where the time went, of those that have it.
    pub stages: StagesReport,
    /// Those that took longest.
    pub slowest: Vec<SlowReport>,
}

/// A resource of a change.
#[derive(Debug, Serialize)]
pub struct ResourceReport {
    /// `created`, `updated`, `deleted`.
    pub change: &'static str,
    /// Type.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// Mesh; empty for global ones.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// Name.
    pub name: String,
}

/// Numbers of proxies by what they wait for.
#[derive(Debug, Default, Serialize)]
pub struct WaitingReport {
    /// For their generation.
    pub generate: usize,
    /// Nothing could be generated for them.
    pub failed: usize,
    /// For the transport, or for the answer to an earlier response.
    pub send: usize,
    /// For their acknowledgement.
    pub ack: usize,
    /// They rejected it.
    pub rejected: usize,
    /// The first of them.
    pub proxies: Vec<WaitingProxy>,
}

/// A proxy that does not have a change.
#[derive(Debug, Serialize)]
pub struct WaitingProxy {
    /// Mesh.
    pub mesh: String,
    /// Name.
    pub name: String,
    /// What it waits for.
    #[serde(rename = "for")]
    pub waiting: Waiting,
    /// Why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Figures by stage; absent when no proxy went through it.
#[derive(Debug, Serialize)]
pub struct StagesReport {
    /// Commit → it is known whom it concerns.
    pub plan: Option<Figures>,
    /// → generated.
    pub generate: Option<Figures>,
    /// → first response sent.
    pub send: Option<Figures>,
    /// → all acknowledged.
    pub ack: Option<Figures>,
    /// Commit → all acknowledged.
    pub total: Option<Figures>,
}

/// Milliseconds.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Figures {
    /// Median.
    pub p50_ms: f64,
    /// 99th percentile.
    pub p99_ms: f64,
    /// Longest.
    pub max_ms: f64,
}

/// How long a proxy took.
#[derive(Debug, Serialize)]
pub struct SlowReport {
    /// Mesh.
    pub mesh: String,
    /// Name.
    pub name: String,
    /// Milliseconds from the commit.
    pub ms: f64,
}

fn ms(d: Duration) -> f64 {
    (d.as_secs_f64() * 1e6).round() / 1e3
}

fn figures(spread: &Spread) -> Option<Figures> {
    Some(Figures { p50_ms: ms(spread.quantile(0.5)?), p99_ms: ms(spread.quantile(0.99)?), max_ms: ms(spread.max()) })
}

fn names(id: &ProxyId) -> (String, String) {
    (id.mesh.to_string(), id.name.to_string())
}

impl ChangeReport {
    fn of(record: &Record) -> ChangeReport {
        let outcome = record.outcome();
        let stage = |s| figures(&record.spread(s));
        let resource = |t: &crate::progress::changes::Touched| ResourceReport {
            change: t.change,
            kind: t.key.kind.name(),
            mesh: t.key.mesh.to_string(),
            name: t.key.name.to_string(),
        };
        ChangeReport {
            revision: record.revision,
            committed: record.at.to_string(),
            resources: record.touched.iter().map(resource).collect(),
            more_resources: record.resources - record.touched.len(),
            woken: outcome.woken,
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
            slowest: outcome.slowest.iter().map(|(d, id)| (names(id), ms(*d))).map(|((mesh, name), ms)| SlowReport { mesh, name, ms }).collect(),
        }
    }
}

impl WaitingReport {
    fn count(&mut self, waiting: Waiting) {
        let n = match waiting {
            Waiting::Generate => &mut self.generate,
            Waiting::Failed => &mut self.failed,
            Waiting::Send => &mut self.send,
            Waiting::Ack => &mut self.ack,
            Waiting::Rejected => &mut self.rejected,
        };
        *n += 1;
    }
}

impl Waiting {
    fn name(self) -> &'static str {
        match self {
            Waiting::Generate => "generate",
            Waiting::Failed => "failed",
            Waiting::Send => "send",
            Waiting::Ack => "ack",
            Waiting::Rejected => "rejected",
        }
    }
}

/// Version of a client as a label.
fn client_version(metadata: &ikada_envoy::ProxyMetadata) -> &str {
    let version = metadata.version["kumaDp"]["version"].as_str().unwrap_or("");
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-+".contains(c);
    match version {
        v if v.is_empty() || v.len() > 32 || !v.chars().all(plain) => "unknown",
        v if v.contains("preview") => "preview",
        v => v,
    }
}

impl Proxies {
    /// What the metrics look up when somebody asks for them.
    pub fn observed(&self) -> Observed {
        let mut observed = Observed { interned: self.configure.interner.len(), ..Observed::default() };
        for waiting in [Waiting::Generate, Waiting::Failed, Waiting::Send, Waiting::Ack, Waiting::Rejected] {
            observed.waiting.insert(waiting.name(), 0);
        }
        for proxy in self.all() {
            *observed.clients.entry(client_version(proxy.metadata()).to_owned()).or_default() += 1;
            if let Some((_, waiting, _)) = proxy.sync.lock().waits().last() {
                *observed.waiting.entry(waiting.name()).or_default() += 1;
            }
            if let Some(end) = proxy.state.lock().mtls.as_ref().and_then(|m| m.expiration).map(|end| end.0 / 1_000_000_000) {
                let first = observed.expirations.entry(proxy.id.mesh.to_string()).or_insert(end);
                *first = end.min(*first);
            }
        }
        observed
    }

    /// The streams, for the list of what the process does.
    pub fn lines(&self) -> Vec<Line> {
        let line = |proxy: &std::sync::Arc<crate::Proxy>| {
            let sync = proxy.sync.lock();
            let state = match sync.waits().last() {
                None => "in step".to_owned(),
                Some((revision, waiting, _)) => format!("revision {revision} waits for: {}", waiting.name()),
            };
            let detail = format!("stream {}, {sync}", proxy.stream_id);
            Line { path: vec!["stream".into(), "ads".into(), proxy.id.to_string()], state, detail }
        };
        self.all().iter().map(line).collect()
    }

    /// The latest changes, `last` of them at most.
    pub fn propagation_report(&self, last: Option<usize>) -> PropagationReport {
        let records = self.progress.changes.latest(last.unwrap_or(SHOWN).clamp(1, REMEMBERED));
        let mut changes: Vec<_> = records.iter().map(|r| ChangeReport::of(r)).collect();
        let places: HashMap<u64, usize> = records.iter().enumerate().map(|(n, r)| (r.revision, n)).collect();
        let all = self.all();
        for proxy in &all {
            let waits: Vec<_> = proxy.sync.lock().waits().map(|(revision, waiting, why)| (revision, waiting, why.map(str::to_owned))).collect();
            for (revision, waiting, why) in waits {
                let Some(change) = places.get(&revision).and_then(|n| changes.get_mut(*n)) else { continue };
                change.waiting.count(waiting);
                if change.waiting.proxies.len() < NAMED {
                    let reason = if waiting == Waiting::Failed { proxy.state.lock().error.clone() } else { why };
                    let (mesh, name) = names(&proxy.id);
                    change.waiting.proxies.push(WaitingProxy { mesh, name, waiting, reason });
                }
            }
        }
        PropagationReport { instance: self.options.instance_id.clone(), proxies: all.len(), changes }
    }
}
