//! Gathers the inputs of `GET /_check` and the figures of `GET /cluster/storage` from all members.
//! `ikada-checks` computes the findings.

use super::{
    agreement::Agreement, calls::CallChecks, disk_space::DiskSpace, monitor::Monitor,
    protections::Protections, rate_limits,
};
use crate::{envoy_admin::GlobalRollouts, tls::Identity};
use async_trait::async_trait;
use ikada_api::{ApiState, SampleDepth, while_awaited};
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Finding, Severity},
    kubernetes::KubernetesFacts,
    storage::{NodeBackups, NodeStorage},
};
use ikada_backup::Backups;
use ikada_checks::{
    BackupFacts, CallReport, ClusterFacts, Credential, FailingCa, MemberReport, NodeFacts,
    NodeReport, OpenPort, Purpose, Validity,
};
use ikada_cluster::{ClusterNode, Relay, RelayedAnswer};
use ikada_health::{Survey, Visibility};
use ikada_metrics::{CaState, Expiry};
use ikada_model::{Key, Mode, now};
use ikada_pki::token::unverified_claims;
use ikada_proxies::{ExternalCaState, Proxies};
use ikada_send_sync::SendSync;
use ikada_world::Replicator;
use ikada_zone_state::zones::{self, Membership};
use parking_lot::Mutex;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

/// What a node asks the others. Neither is valid protobuf, so the other users of the relay ignore
/// them.
const CHECK: &[u8] = b"\0check";
const STORAGE: &[u8] = b"\0storage";
/// How long a member may take to answer, at least.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports on this node to the other members, and on the whole cluster to the API.
#[derive(SendSync)]
pub struct Reporter {
    cluster: Arc<ClusterNode>,
    agreement: Arc<Agreement>,
    proxies: Arc<Proxies>,
    pub monitor: Arc<Monitor>,
    backups: Option<Arc<Backups>>,
    cloud_failures: Arc<ikada_cloud::Failures>,
    /// The certificates that this node's servers present, by the name of the server.
    servers: Mutex<Vec<(&'static str, Identity)>>,
    /// The credentials in the replicated state, and the revision from which they were read.
    stored: Mutex<(u64, Vec<Credential>)>,
    /// One check runs at a time, because it reads every policy and every insight. It leaves its
    /// readings of rate limits to the next.
    running: tokio::sync::Mutex<rate_limits::Readings>,
    /// The gaps in the protective resources of all meshes.
    pub protections: Arc<Protections>,
    /// The way to the proxies' statistics. The API sets it before it serves.
    calls: OnceLock<Arc<CallChecks>>,
    /// On a global, asks the zones. The API sets it before it serves.
    pub zones: OnceLock<Arc<GlobalRollouts>>,
    kubernetes: OnceLock<Arc<dyn Fn() -> KubernetesFacts + Send + Sync>>,
    reload_error: ReloadError,
}

/// Why the node's last reload of its settings has failed.
pub type ReloadError = Arc<Mutex<Option<String>>>;

impl Reporter {
    /// The name of the server whose certificate proxies must trust.
    pub const DP_SERVER: &str = "the DP server";

    /// Starts to answer the other members.
    pub fn start(
        cluster: Arc<ClusterNode>,
        agreement: Arc<Agreement>,
        proxies: Arc<Proxies>,
        monitor: Arc<Monitor>,
        backups: Option<Arc<Backups>>,
        cloud_failures: Arc<ikada_cloud::Failures>,
        reload_error: ReloadError,
    ) -> Arc<Reporter> {
        let (servers, stored, running) = Default::default();
        let is_global = agreement.current().mode == Mode::Global;
        let skip_prefixes = agreement.current().multizone.skip_prefixes.clone();
        let reporter = Arc::new(Reporter {
            protections: Protections::new(proxies.clone(), is_global, skip_prefixes),
            cluster,
            agreement,
            proxies,
            monitor,
            backups,
            cloud_failures,
            servers,
            stored,
            running,
            calls: OnceLock::new(),
            zones: OnceLock::new(),
            kubernetes: OnceLock::new(),
            reload_error,
        });
        reporter
            .cluster
            .answer_with(Arc::<Reporter>::downgrade(&reporter));
        reporter
    }

    /// Includes the calls of proxies in the checks, as this API reads and explains them.
    pub fn share_collector(&self, api: &ApiState) {
        if let Some(collector) = &api.collector {
            self.calls.get_or_init(|| {
                CallChecks::new(
                    collector.clone(),
                    ikada_api::explainer(api),
                    self.monitor.clone(),
                    self.proxies.clone(),
                )
            });
        }
    }

    /// Includes the certificate of a server in the checks.
    pub fn watch_certificate(&self, server: &'static str, identity: Identity) {
        self.servers.lock().push((server, identity));
    }

    /// Includes the Kubernetes cluster in the checks. `facts` runs on the blocking pool.
    #[cfg_attr(not(feature = "kubernetes"), allow(dead_code))]
    pub fn watch_kubernetes(&self, facts: Box<dyn Fn() -> KubernetesFacts + Send + Sync>) {
        self.kubernetes.get_or_init(|| facts.into());
    }

    fn answer_timeout(&self) -> Duration {
        self.cluster.answer_timeout().max(ANSWER_TIMEOUT)
    }

    async fn disk_space(&self) -> DiskSpace {
        let monitor = self.monitor.clone();
        tokio::task::spawn_blocking(move || monitor.disk_space())
            .await
            .ok()?
    }

    async fn check_zone_clusters(&self) -> Vec<Finding> {
        match self.zones.get() {
            Some(zones) => zones.check_clusters().await,
            None => Vec::new(),
        }
    }

    async fn own_report(&self) -> NodeReport {
        let disk_space = self.disk_space().await;
        let kubernetes = match self.kubernetes.get().cloned() {
            Some(facts) => Some(ikada_checks::of_kubernetes(
                tokio::task::spawn_blocking(move || facts())
                    .await
                    .unwrap_or_default(),
            )),
            None => None,
        };
        let config = self.agreement.current();
        let fsync = self.cluster.store().timings().fsync;
        let backups = self.backups.as_ref().map(|backups| {
            let settings = &backups.settings;
            let status = backups.status();
            let directory = settings.directory.clone();
            let overdue = status.due.elapsed();
            BackupFacts {
                directory,
                interval: settings.interval,
                newest: status.newest,
                error: status.error,
                overdue,
            }
        });
        let for_proxies = self
            .servers
            .lock()
            .iter()
            .find(|(server, _)| *server == Self::DP_SERVER)
            .and_then(|(_, identity)| identity.current());
        let failing = |ca: ExternalCaState| {
            Some(FailingCa {
                owner: ca.owner,
                name: ca.name,
                reason: ca.failure?,
                deadline: ca.deadline,
            })
        };
        let facts = NodeFacts {
            data_dir: config.data_dir.clone(),
            disk_space,
            store_size: self.cluster.store().world().size(),
            store_quota: self.cluster.store().quota().limit(),
            syncs: fsync.count,
            median_sync: fsync.p50,
            backups,
            open_ports: config
                .open_ports()
                .into_iter()
                .map(|port| OpenPort {
                    exposure: port.exposure,
                    fix: port.fix,
                })
                .collect(),
            reload_error: self.reload_error.lock().clone(),
            credentials: self.own_credentials(),
            failing_cas: self
                .proxies
                .external_cas()
                .into_iter()
                .filter_map(failing)
                .collect(),
            failing_cloud_tasks: self.cloud_failures.current(),
            trust_anchor: for_proxies.map(|certificate| certificate.anchor_pem.clone()),
            rejected_by: self.monitor.rejections.recent(),
        };
        NodeReport {
            kubernetes,
            ..facts.report(now())
        }
    }

    /// What only this node knows. A certificate that it has issued itself depends on the CA in its
    /// anchor too.
    fn own_credentials(&self) -> Vec<Credential> {
        let of_server = |(server, identity): &(&'static str, Identity)| {
            let current = identity.current()?;
            let chain = current
                .info
                .iter()
                .map(Validity::of_certificate)
                .chain(ikada_checks::of_chain(&current.anchor_pem));
            Some(Credential {
                purpose: Purpose::Server(server),
                owner: None,
                validity: chain.reduce(|a, b| a.chained(b, now()))?,
            })
        };
        let mut all: Vec<Credential> = self.servers.lock().iter().filter_map(of_server).collect();
        // A renewable token counts too, because it nears its end when the global refuses to renew
        // it.
        let claims = self.zone_token().and_then(|token| {
            unverified_claims(&ikada_kds::current_token(
                token,
                &self.cluster.store().world(),
            ))
        });
        let of_zone = claims.and_then(|claims| {
            Some(Validity {
                from: claims["iat"].as_i64().unwrap_or(0),
                until: claims["exp"].as_i64()?,
            })
        });
        all.extend(of_zone.map(|validity| Credential {
            purpose: Purpose::ZoneToken,
            owner: None,
            validity,
        }));
        all.extend(of_proxies(
            Purpose::ProxyToken,
            self.proxies.token_validities(),
        ));
        all
    }

    /// When each certificate and token expires, for the metrics.
    pub fn expiries(&self) -> Vec<Expiry> {
        let world = self.cluster.store().world();
        let mut all = self.own_credentials();
        all.extend(of_proxies(
            Purpose::ProxyCertificate,
            self.proxies.certificate_validities(),
        ));
        let mut stored = self.stored.lock();
        if stored.0 != world.revision() {
            *stored = (world.revision(), ikada_checks::stored_credentials(&world));
        }
        let expiry = |credential: &Credential| {
            let (mesh, name) = credential.labels();
            let (warning, critical) = credential.notice();
            Expiry {
                kind: credential.purpose.label(),
                mesh: mesh.to_owned(),
                name: name.to_owned(),
                at: credential.validity.until,
                warning,
                critical,
            }
        };
        all.iter().chain(&stored.1).map(expiry).collect()
    }

    /// The last diagnosis of the calls, for the metrics. Only the leader reads proxies for them.
    pub fn latest_calls(&self) -> Arc<CallReport> {
        let store = self.cluster.store();
        match self.calls.get() {
            Some(calls) if *store.leadership().borrow() => calls.poll(store.world()),
            _ => Arc::default(),
        }
    }

    async fn check_calls(&self) -> Arc<CallReport> {
        let world = self.cluster.store().world();
        match self.calls.get() {
            Some(calls) => calls.run(world, SampleDepth::Check).await,
            None => Arc::default(),
        }
    }

    /// The external CAs, for the metrics.
    pub fn external_cas(&self) -> Vec<CaState> {
        let state = |ca: ExternalCaState| CaState {
            mesh: ca.mesh,
            name: ca.name,
            is_failing: ca.failure.is_some(),
            deadline: ca.deadline.map(|at| at.seconds()),
        };
        self.proxies.external_cas().into_iter().map(state).collect()
    }

    /// The token with which this node would connect to the global.
    fn zone_token(&self) -> Option<String> {
        let store = self.cluster.store();
        let world = store.world();
        let own = self
            .agreement
            .members(&world)
            .into_iter()
            .find(|member| member.id == store.node_id());
        let configured = own
            .and_then(|member| member.record)
            .map(|record| record.global_access.token)
            .filter(|token| !token.is_empty());
        match zones::membership(&world) {
            Some(Membership::Left) => None,
            Some(Membership::Joined(access)) => configured.or(Some(access.token)),
            _ => configured,
        }
    }

    async fn own_storage(&self) -> NodeStorage {
        let space = self.disk_space().await;
        let config = self.agreement.current();
        let store = self.cluster.store();
        let fsync = store.timings().fsync;
        let ms = |time: Duration| (fsync.count > 0).then_some(time.as_secs_f64() * 1000.0);
        let backups = self.backups.as_ref().map(|backups| {
            let newest = backups.newest();
            NodeBackups {
                directory: backups.settings.directory.display().to_string(),
                interval_seconds: backups.settings.interval.as_secs(),
                newest_time: newest.map(|(time, _)| time.to_string()),
                newest_bytes: newest.map(|(_, bytes)| bytes),
                error: backups.status().error,
            }
        });
        NodeStorage {
            id: store.node_id(),
            data_dir: config.data_dir.display().to_string(),
            free_bytes: space.map(|(free, _)| free),
            size_bytes: space.map(|(_, size)| size),
            fsync_p50_ms: ms(fsync.p50),
            fsync_p99_ms: ms(fsync.p99),
            backups,
        }
    }
}

fn of_proxies(purpose: Purpose, all: Vec<(Key, (i64, i64))>) -> impl Iterator<Item = Credential> {
    all.into_iter()
        .map(move |(proxy, (from, until))| Credential {
            purpose,
            owner: Some(proxy),
            validity: Validity { from, until },
        })
}

fn member_report(answer: &RelayedAnswer) -> Option<MemberReport> {
    Some(MemberReport {
        report: serde_json::from_slice(&answer.content).ok()?,
        asked: answer.asked,
        answered: answer.answered,
    })
}

#[async_trait]
impl Relay for Reporter {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        match question {
            CHECK => serde_json::to_vec(&self.own_report().await).ok(),
            STORAGE => serde_json::to_vec(&self.own_storage().await).ok(),
            _ => None,
        }
    }
}

#[async_trait]
impl ikada_api::Checker for Reporter {
    async fn check(&self) -> CheckReport {
        let (status, answers, calls, of_zones) = tokio::join!(
            self.cluster.status(),
            self.cluster.ask_each(CHECK, self.answer_timeout()),
            self.check_calls(),
            self.check_zone_clusters()
        );

        let mut readings = self.running.lock().await;
        let survey = self.survey().await;
        let mut of_kubernetes = Vec::new();
        let mut members = Vec::new();
        let mut findings = match status {
            Ok(status) => {
                members.clone_from(&status.members);
                let others = answers
                    .iter()
                    .filter_map(|(id, answer)| Some((*id, member_report(answer)?)))
                    .collect();
                let facts = ClusterFacts {
                    status,
                    own: self.own_report().await,
                    others,
                };
                of_kubernetes = ikada_checks::notes_on_kubernetes(&facts);
                ikada_checks::of_cluster(facts, now())
            }
            Err(e) => vec![
                Cause::NodeUnknown.finding(
                    Severity::Warning,
                    "cluster",
                    format!("no member was checked: {e}"),
                    "Run the check again.",
                ),
                ikada_checks::unknown_kubernetes(),
            ],
        };
        findings.extend(ikada_checks::of_settings(self.agreement.differences()));
        findings.extend(calls.findings.iter().cloned());
        findings.extend(of_zones);

        let world = self.cluster.store().world();
        let config = self.agreement.current();
        let is_stale = survey
            .as_ref()
            .is_some_and(|survey| !survey.visibility.is_current);
        if let Some((checks, survey)) = self.calls.get().zip(survey.clone()) {
            let world = world.clone();
            let limited =
                tokio::task::spawn_blocking(move || ikada_checks::limited_proxies(&world, &survey))
                    .await;
            findings.extend(
                rate_limits::findings(
                    &checks.collector,
                    &mut readings,
                    limited.unwrap_or_default(),
                )
                .await,
            );
        }
        let mut notes = ikada_checks::notes_on_defaults(&world, zones::mode(config.mode, &world));
        let of_policies = {
            let world = world.clone();
            tokio::task::spawn_blocking(move || {
                let mut notes = ikada_checks::notes_on_denials(&world);
                notes.extend(ikada_checks::notes_on_machines(&world));
                notes
            })
        };
        notes.extend(of_policies.await.unwrap_or_default());
        let protections = self.protections.clone();
        let is_overloaded = ikada_health::cluster::is_overloaded(&members);
        let of_state = move || {
            let survey = survey?;
            let protection = protections.of(&world);
            let mode = zones::mode(config.mode, &world);
            let mut found = ikada_checks::of_state(
                &world,
                mode,
                &config.zone,
                &survey,
                &protection,
                is_overloaded,
                now(),
            );
            let (of_callers, mut notes) =
                ikada_checks::of_plain_text(&world, mode, &config.zone, now());
            found.extend(of_callers);
            notes.extend(ikada_checks::notes_on_overrides(&world, &protection));
            Some((found, notes))
        };
        let failed = || {
            let message = "checking certificates, zones, proxies and policies has failed";
            vec![Cause::PoliciesUnknown.finding(
                Severity::Critical,
                "cluster",
                message,
                "Report this with the node's log.",
            )]
        };
        match while_awaited(of_state).await {
            Ok(Some((found, of_state))) => {
                findings.extend(found);
                notes.extend(of_state);
            }
            _ => findings.extend(failed()),
        }
        calls.correct(&mut findings);
        ikada_checks::add_overloads(&mut findings, &members);
        notes.extend(calls.notes.iter().cloned());
        notes.extend(of_kubernetes);

        let report = CheckReport {
            zone_paths: calls.paths.clone(),
            incidents: calls.worst_incidents(),
            notes,
            ..ikada_checks::report(&findings, is_stale, self.kubernetes.get().is_some(), now())
        };
        ikada_checks::without_kumas_topics(report, &findings)
    }

    async fn survey(&self) -> Option<Arc<Survey>> {
        self.monitor.ask_leader().await;
        let monitor = self.monitor.clone();
        tokio::task::spawn_blocking(move || monitor.survey())
            .await
            .ok()
    }

    async fn visibility(&self) -> Visibility {
        self.monitor.ask_leader().await;
        self.monitor.visibility(&self.cluster.store().world())
    }

    async fn storage(&self) -> Vec<NodeStorage> {
        let answers = self.cluster.ask_each(STORAGE, self.answer_timeout()).await;
        let mut all: Vec<NodeStorage> = answers
            .values()
            .filter_map(|answer| serde_json::from_slice(&answer.content).ok())
            .collect();
        all.push(self.own_storage().await);
        all.sort_by_key(|node| node.id);
        all
    }
}
