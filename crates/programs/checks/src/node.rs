//! What only a node itself can see: its disk, its clock, its ports, its certificates, its backups,
//! and the tokens of its proxies.

use crate::{credentials::Credential, kubernetes::KubernetesReport, validity::span};
use ikada_api_types::{
    cause::Cause,
    check::{
        CheckReport, Finding,
        Severity::{Critical, Warning},
    },
};
use ikada_model::{Key, Timestamp, pem};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

/// The median time of a log sync above which the disk is slow.
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// The rejections of the DP server's certificate within a minute that are a finding. A proxy keeps
/// trying, and a person with curl does not.
const MIN_REJECTIONS: usize = 3;

pub(super) const TRUSTED_CERTIFICATE: &str = "Give general.tlsCertFile and general.tlsKeyFile on each node a certificate that the proxies \
     trust, as on the nodes to which they can connect, and restart the nodes that you changed.";

/// What a node has measured about itself.
#[derive(Default)]
pub struct NodeFacts {
    pub data_dir: PathBuf,
    /// The free and the total bytes of the data directory's disk.
    pub disk_space: Option<(u64, u64)>,
    /// The estimated memory of the stored resources, and its limit, in bytes.
    pub store_size: u64,
    pub store_quota: Option<u64>,
    /// How many syncs of the log were timed.
    pub syncs: u64,
    /// The median time of those syncs.
    pub median_sync: Duration,
    /// `None` if the node writes no scheduled backups.
    pub backups: Option<BackupFacts>,
    pub open_ports: Vec<OpenPort>,
    /// Why the last reload of the settings has failed.
    pub reload_error: Option<String>,
    /// The certificates of its servers, the zone's token for the global, and the tokens of the
    /// connected proxies.
    pub credentials: Vec<Credential>,
    pub failing_cas: Vec<FailingCa>,
    /// What it cannot do because calls to a cloud or an issuer fail, and why.
    pub failing_cloud_tasks: Vec<(String, String)>,
    /// What a proxy must trust in order to accept the DP server's certificate, in PEM.
    pub trust_anchor: Option<String>,
    /// The clients that have rejected that certificate in the last minute, once for each attempt.
    pub rejected_by: Vec<IpAddr>,
}

/// The state of a node's scheduled backups.
pub struct BackupFacts {
    pub directory: PathBuf,
    pub interval: Duration,
    /// The newest verified backup.
    pub newest: Option<PathBuf>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// The time since the next backup was due.
    pub overdue: Duration,
}

/// An external CA whose last call from this node has failed.
pub struct FailingCa {
    /// The Mesh or the MeshIdentity.
    pub owner: Key,
    /// The name of the backend or of the MeshIdentity.
    pub name: String,
    pub reason: String,
    /// When the first certificate that it has to renew expires.
    pub deadline: Option<Timestamp>,
}

impl FailingCa {
    /// It is critical in the last hour.
    fn finding(&self, now: Timestamp) -> Finding {
        let left = self
            .deadline
            .map(|deadline| deadline.seconds() - now.seconds());
        let outlook = match left {
            Some(left) if left > 0 => format!(
                "The first certificate that it has to renew expires in {}",
                span(left)
            ),
            Some(_) => "A certificate that it had to renew has expired".to_owned(),
            None => "This node serves none of its certificates".to_owned(),
        };
        let message = format!(
            "its external CA {:?} fails: {}. {outlook}",
            self.name, self.reason
        );
        let fix = "Repair the CA or its credential. The node retries by itself. `ikadactl ca \
                   rotate` moves a mesh to a builtin CA.";
        Cause::ExternalCaFailing.finding(
            if left.is_some_and(|left| left < 3600) {
                Critical
            } else {
                Warning
            },
            &self.owner,
            message,
            fix,
        )
    }
}

/// A port that trusts callers without a credential.
pub struct OpenPort {
    /// The port, and what anybody can do on it.
    pub exposure: String,
    /// The setting that closes it.
    pub fix: &'static str,
}

/// A member's answer. A finding with an empty subject is about the member itself.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReport {
    pub time: Timestamp,
    pub has_backups: bool,
    /// Identifies the issuer of the DP server's certificate.
    pub issuer: Option<String>,
    pub findings: Vec<Finding>,
    /// `None` unless the node serves a Kubernetes cluster.
    #[serde(default)]
    pub kubernetes: Option<KubernetesReport>,
}

pub(super) fn disk(path: &Path, (free, total): (u64, u64)) -> Option<Finding> {
    let severity = if free < (total / 50).min(256 << 20) {
        Critical
    } else {
        Warning
    };
    let message = format!(
        "the disk of {} has {} of {} MiB free",
        path.display(),
        free >> 20,
        total >> 20
    );
    let fix = "Free space or enlarge the disk. A node with a full disk accepts no writes.";
    (free < (total / 10).min(2 << 30)).then(|| Cause::DiskFull.finding(severity, "", message, fix))
}

pub(super) fn quota(size: u64, quota: Option<u64>) -> Option<Finding> {
    let quota = quota?;
    let percent = size.saturating_mul(100).checked_div(quota)?;
    let severity = match percent {
        ..80 => return None,
        80..95 => Warning,
        _ => Critical,
    };

    let message = format!(
        "the store uses {percent}% of its quota of {} MiB. At the quota, writes that add data are \
         rejected",
        quota.div_ceil(1 << 20)
    );
    let fix = "Delete resources that are not needed, or give all nodes more memory or a higher \
               store.quotaBytes. The lowest quota of all nodes applies.";
    Some(Cause::StoreQuota.finding(severity, "", message, fix))
}

pub(super) fn backup(backups: &BackupFacts) -> Option<Finding> {
    let newest = backups.newest.as_ref().map_or_else(
        || "there is no backup yet".to_owned(),
        |path| format!("the newest is {}", path.display()),
    );
    let is_old = backups.overdue > backups.interval.max(Duration::from_secs(60));
    let message = match &backups.error {
        Some(error) => format!("the last backup failed: {error}; {newest}"),
        None if is_old => format!(
            "a backup is {} overdue; {newest}",
            span(backups.overdue.as_secs().try_into().unwrap_or(i64::MAX))
        ),
        None => return None,
    };
    let fix = format!(
        "Check that {} is mounted, has room, and can be written by ikada-cp. The node retries by \
         itself.",
        backups.directory.display()
    );
    Some(Cause::BackupFailed.finding(if is_old { Critical } else { Warning }, "", message, fix))
}

fn reload(error: &str) -> Finding {
    let message = format!("its last reload failed, so it keeps its former settings: {error}");
    let fix = "Correct the settings, and reload the node again. Do not restart it before \
               `ikada-cp run --check` passes.";
    Cause::ReloadFailed.finding(Warning, "", message, fix)
}

impl NodeFacts {
    /// The node's findings about itself.
    pub fn report(mut self, now: Timestamp) -> NodeReport {
        let mut findings = Vec::from_iter(
            self.disk_space
                .and_then(|space| disk(&self.data_dir, space)),
        );
        if self.syncs >= 100 && self.median_sync > SLOW_SYNC {
            let message = format!(
                "half of the log's syncs take more than {} ms",
                self.median_sync.as_millis()
            );
            findings.push(Cause::DiskSlow.finding(
                Warning,
                "",
                message,
                "Move the data directory to a faster disk, or stop other heavy writers.",
            ));
        }
        findings.extend(quota(self.store_size, self.store_quota));
        findings.extend(self.backups.as_ref().and_then(backup));
        findings.extend(self.reload_error.as_deref().map(reload));
        for port in self.open_ports {
            findings.push(Cause::OpenPort.finding(
                Warning,
                "",
                port.exposure,
                format!("In the configuration, {}, and restart the node.", port.fix),
            ));
        }
        self.credentials
            .sort_by_key(|credential| credential.validity.until);
        findings.extend(
            self.credentials
                .iter()
                .filter_map(|credential| credential.finding(now))
                .take(50 * CheckReport::LISTED),
        );
        findings.extend(
            self.failing_cas
                .iter()
                .take(50 * CheckReport::LISTED)
                .map(|ca| ca.finding(now)),
        );
        for (task, reason) in self.failing_cloud_tasks {
            let fix = "Let the node reach that service, and check its settings and permissions. A \
                       proxy that cannot log in cannot connect once its token expires.";
            findings.push(Cause::CloudFailing.finding(
                Warning,
                "",
                format!("it cannot {task}: {reason}"),
                fix,
            ));
        }
        findings.extend(of_rejections(&self.rejected_by));
        NodeReport {
            time: now,
            has_backups: self.backups.is_some(),
            issuer: self.trust_anchor.as_deref().and_then(issuer),
            findings,
            kubernetes: None,
        }
    }
}

/// The finding about the clients that have rejected the DP server's certificate in the last minute,
/// if they keep doing so.
pub fn of_rejections(clients: &[IpAddr]) -> Option<Finding> {
    let named: Vec<String> = BTreeSet::from_iter(clients)
        .into_iter()
        .take(5)
        .map(IpAddr::to_string)
        .collect();
    let message = format!(
        "proxies do not trust the certificate of its DP server: it was rejected in the last \
         minute by {}",
        named.join(", ")
    );
    let fix = format!(
        "{TRUSTED_CERTIFICATE} If only a few proxies reject it, correct their --ca-cert-file."
    );
    (clients.len() >= MIN_REJECTIONS)
        .then(|| Cause::CertificateRejected.finding(Warning, "", message, fix))
}

/// Chains without their root cannot be told apart, so they all get one name.
fn issuer(anchor: &str) -> Option<String> {
    let root = ikada_pki::parse_chain(&pem::certificates(anchor))
        .ok()?
        .pop()?;
    Some(if root.is_self_issued {
        format!("{:?} (serial {})", root.subject, root.serial)
    } else {
        "a CA that is not in the file".to_owned()
    })
}
