//! What only a node itself can see: its disk, its clock, its ports, its certificates, its backups, and the tokens of its proxies.

use super::{Checks, Validity, span};
use crate::backup::{BackupStatus, disk_space};
use ikada_api_types::check::{
    CheckReport, Finding,
    Severity::{self, Critical, Warning},
    Topic,
};
use ikada_config::Backup;
use ikada_model::{Timestamp, now};
use ikada_world::Replicator;
use ikada_zone_state::zones::Membership;
use serde::{Deserialize, Serialize};
use std::{path::Path, time::Duration};

/// The median time of a log sync above which the disk is slow.
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// A member's answer. A finding with an empty subject is about the member itself.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeReport {
    pub time: Timestamp,
    pub has_backups: bool,
    pub findings: Vec<Finding>,
}

pub(super) fn disk(path: &Path, (free, total): (u64, u64)) -> Option<Finding> {
    let severity = if free < (total / 50).min(256 << 20) { Critical } else { Warning };
    let message = format!("the disk of {} has {} of {} MiB free", path.display(), free >> 20, total >> 20);
    let fix = "Free space or enlarge the disk. A node with a full disk accepts no writes.";
    (free < (total / 10).min(2 << 30)).then(|| Topic::Disks.finding(severity, "", message, fix))
}

/// `overdue` is the time since the next backup was due.
pub(super) fn backup(settings: &Backup, status: &BackupStatus, overdue: Duration) -> Option<Finding> {
    let newest = status.newest.as_ref().map_or_else(|| "there is no backup yet".to_owned(), |path| format!("the newest is {}", path.display()));
    let is_old = overdue > settings.interval.max(Duration::from_secs(60));
    let message = match &status.error {
        Some(error) => format!("the last backup failed: {error}; {newest}"),
        None if is_old => format!("a backup is {} overdue; {newest}", span(overdue.as_secs().try_into().unwrap_or(i64::MAX))),
        None => return None,
    };
    let fix =
        format!("Check that {} is mounted, has room, and can be written by ikada-cp. The node retries by itself.", settings.directory.display());
    Some(Topic::Backups.finding(if is_old { Critical } else { Warning }, "", message, fix))
}

impl Checks {
    pub(super) fn node_report(&self) -> NodeReport {
        let (config, store, time) = (self.agreement.current(), self.cluster.store(), now());
        let mut findings = Vec::from_iter(disk_space(&config.data_dir).ok().and_then(|space| disk(&config.data_dir, space)));
        let sync = store.timings().fsync;
        if sync.count >= 100 && sync.p50 > SLOW_SYNC {
            let fix = "Move the data directory to a faster disk, or run `ikadactl cluster tune`.";
            findings.push(Topic::Disks.finding(Warning, "", format!("half of the log's syncs take more than {} ms", sync.p50.as_millis()), fix));
        }
        if let Some(backups) = &self.backups {
            let status = backups.status();
            findings.extend(backup(&backups.settings, &status, status.due.elapsed()));
        }
        for port in config.open_ports() {
            findings.push(Topic::Ports.finding(Warning, "", port.exposure, format!("In the configuration, {}, and restart the node.", port.fix)));
        }
        for (server, identity) in self.servers.lock().iter() {
            let problem = identity.current().and_then(|certificate| Validity::of_certificate(certificate.info.as_ref()?).problem(time));
            let fix = "Replace the file in tlsCertFile and restart the node. If the node issues its own certificate, check its clock and its log.";
            findings.extend(
                problem.map(|(severity, what)| Topic::Certificates.finding(severity, "", format!("the certificate of {server} {what}"), fix)),
            );
        }
        findings.extend(self.zone_token(time));
        findings.extend(self.proxy_tokens(time));
        NodeReport { time: now(), has_backups: self.backups.is_some(), findings }
    }

    fn zone_token(&self, now: Timestamp) -> Option<Finding> {
        let (store, fix) = (self.cluster.store(), "Run `ikadactl generate zone-token --scope cp` on the global, and give this zone the new token.");
        let world = store.world();
        let own = self.agreement.members(&world).into_iter().find(|member| member.id == store.node_id());
        let configured = own.and_then(|member| member.record).map(|record| record.global_access.token).filter(|token| !token.is_empty());
        let token = match ikada_zone_state::zones::membership(&world) {
            Some(Membership::Left) => None,
            Some(Membership::Joined(access)) => configured.or(Some(access.token)),
            _ => configured,
        };
        let (severity, what) = Validity::of_token(&token?)?.problem(now)?;
        Some(Topic::Tokens.finding(severity, "", format!("the zone's token for the global {what}"), fix))
    }

    fn proxy_tokens(&self, now: Timestamp) -> Vec<Finding> {
        let mut tokens = self.proxies.token_validities();
        tokens.sort_by_key(|(_, (_, until))| *until);
        let problems = tokens.into_iter().filter_map(|(proxy, (from, until))| Some((proxy, Validity { from, until }.problem(now)?)));
        let fix = "Generate a new token, and restart the proxy with it. A proxy cannot reconnect with an expired token.";
        let finding = |(proxy, (severity, what)): (ikada_model::Key, (Severity, String))| {
            Topic::Tokens.finding(severity, proxy, format!("the token it connected with {what}"), fix)
        };
        problems.take(50 * CheckReport::LISTED).map(finding).collect()
    }
}
