//! Detects the zones and clients that other settings of a node would lock out.
//!
//! A running node shows its effective settings, and not whether a file sets them. So the detectors
//! compare them with those of its successor: the next release, or the target of a migration.

use super::{AffectedItem, UncheckedNote, UpgradeImpact::Changed};
use ikada_model::{JsonExt, Kind};
use ikada_world::World;
use serde::Serialize;
use serde_json::Value;
use std::net::IpAddr;

const ANONYMOUS_ACCESS: &str = "apiServer.authn.anonymousAccess";
const ZONE_AUTH: &str = "multizone.global.kds.auth.type";
const ACCESS_TYPE: &str = "access.type";
const HTTP_INTERFACE: &str = "apiServer.http.interface";
const MADS_INTERFACE: &str = "monitoringAssignmentServer.interface";
const PUBLIC_METRICS: &str = "diagnostics.publicMetrics";
const LOCALHOST_IS_ADMIN: &str = "apiServer.authn.localhostIsAdmin";
const ALL_INTERFACES: &str = "0.0.0.0";

/// The id of the note that the settings of the other nodes were not read.
pub const OTHER_NODES_ID: &str = "other-nodes";

/// What keeps an item working as before.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum KeepingSetting {
    /// A setting in the configuration file.
    File { key: &'static str, value: String },
    /// The running release would reject the setting in its file, but ignores its variable.
    Variable { name: &'static str, value: String },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AnonymousAccess {
    None,
    Read,
    Write,
}

impl AnonymousAccess {
    fn name(self) -> &'static str {
        match self {
            AnonymousAccess::None => "none",
            AnonymousAccess::Read => "read",
            AnonymousAccess::Write => "write",
        }
    }
}

/// The settings that decide who can use a node.
pub struct AccessSettings {
    anonymous_access: AnonymousAccess,
    is_global: bool,
    requires_zone_tokens: bool,
    exempt_zones: Vec<String>,
    has_roles: bool,
    /// The interface on which other machines reach plain HTTP.
    remote_http: Option<String>,
    /// The same for MADS.
    remote_mads: Option<String>,
    has_public_metrics: bool,
    localhost_is_admin: bool,
}

impl AccessSettings {
    /// Reads the form of `GET /config`. A setting that it lacks has the value with which Kuma and
    /// earlier releases behave.
    pub fn of(config: &Value) -> Self {
        let get = |key: &str| key.split('.').fold(config, |section, name| &section[name]);

        let anonymous_access = match get(ANONYMOUS_ACCESS).text() {
            "none" => AnonymousAccess::None,
            "read" => AnonymousAccess::Read,
            _ => AnonymousAccess::Write,
        };
        let allows_reads = anonymous_access != AnonymousAccess::None;
        let exempt_zones = get("multizone.global.kds.auth.exemptZones")
            .texts()
            .filter_map(|exemption| Some(exemption.split_once('=')?.0.trim().to_owned()))
            .collect();

        let has_http = get("apiServer.http.enabled") != false;
        let is_global = get("mode") == "global";
        let has_mads = !is_global
            && get("monitoringAssignmentServer.enabled") != false
            && get("monitoringAssignmentServer.port") != 0;
        let mads_interface = match get(MADS_INTERFACE).text() {
            "" if allows_reads => ALL_INTERFACES,
            chosen => chosen,
        };

        AccessSettings {
            anonymous_access,
            is_global,
            requires_zone_tokens: !matches!(get(ZONE_AUTH).text(), "" | "none"),
            exempt_zones,
            has_roles: get(ACCESS_TYPE) == "rbac",
            remote_http: remote(get(HTTP_INTERFACE).text()).filter(|_| has_http),
            remote_mads: remote(mads_interface).filter(|_| has_mads),
            has_public_metrics: get("diagnostics.serverPort") != 0
                && (get(PUBLIC_METRICS) != false || allows_reads),
            localhost_is_admin: get(LOCALHOST_IS_ADMIN) == true,
        }
    }
}

fn remote(interface: &str) -> Option<String> {
    let address: IpAddr = interface.parse().ok()?;
    (!address.to_canonical().is_loopback()).then(|| interface.to_owned())
}

/// The settings of a control plane, and those of its successor.
pub struct SettingsChange {
    pub running: AccessSettings,
    pub next: AccessSettings,
}

impl SettingsChange {
    /// The callers of the API and of the metrics that would be locked out. It omits zones.
    pub fn locked_out_clients(&self, world: &World) -> Vec<AffectedItem> {
        let detectors = [anonymous_callers, roles, plain_http, discovery, metrics];
        let found = detectors.iter().flat_map(|detect| detect(world, self));
        found.collect()
    }

    /// What the settings of one node cannot decide.
    pub(super) fn unchecked(&self) -> Vec<UncheckedNote> {
        let mut notes = vec![UncheckedNote {
            id: OTHER_NODES_ID,
            reason: "the check reads the settings of one node, and the strictest of all applies",
            fix: "Run it on every node before you upgrade the first.",
        }];
        if self.starts_requiring_zone_tokens() && !self.next.exempt_zones.is_empty() {
            notes.push(UncheckedNote {
                id: "zone-tokens",
                reason: "the global does not record the address from which a zone connects",
                fix: "Make sure that each exemption has the zone's network.",
            });
        }
        notes
    }

    fn starts_requiring_zone_tokens(&self) -> bool {
        self.running.is_global
            && !self.running.requires_zone_tokens
            && self.next.requires_zone_tokens
    }
}

fn kept_by(key: &'static str, value: &str, item: AffectedItem) -> AffectedItem {
    let value = value.to_owned();
    AffectedItem {
        keep: Some(KeepingSetting::File { key, value }),
        ..item
    }
}

pub(super) fn anonymous_callers(_: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    let running = change.running.anonymous_access;
    if change.next.anonymous_access >= running {
        return Vec::new();
    }

    let message = format!("callers without a token could no longer {}", running.name());
    let item = Changed.on(ANONYMOUS_ACCESS, message);
    vec![kept_by(ANONYMOUS_ACCESS, running.name(), item)]
}

pub(super) fn zones(world: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    if !change.starts_requiring_zone_tokens() {
        return Vec::new();
    }

    let sends_token = |zone: &str| {
        let insight = world.find(Kind::ZoneInsight, "", zone);
        let last = insight.and_then(|it| it.spec.value()["subscriptions"].as_array()?.last());
        last.is_some_and(|stream| stream["authTokenProvided"] == true)
    };
    world
        .list(Kind::Zone)
        .filter(|zone| !sends_token(zone.name()))
        .filter(|zone| !change.next.exempt_zones.iter().any(|it| it == zone.name()))
        .map(|zone| Changed.on(&zone.key, "it sends no token, so it would be cut off"))
        .map(|item| kept_by(ZONE_AUTH, "none", item))
        .collect()
}

pub(super) fn roles(_: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    if change.running.has_roles || !change.next.has_roles {
        return Vec::new();
    }

    let message = "users other than administrators would need a role to write";
    vec![kept_by(
        ACCESS_TYPE,
        "static",
        Changed.on(ACCESS_TYPE, message),
    )]
}

pub(super) fn plain_http(_: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    let (Some(interface), None) = (&change.running.remote_http, &change.next.remote_http) else {
        return Vec::new();
    };

    let message = "other machines could no longer reach the API without TLS";
    let item = Changed.on(HTTP_INTERFACE, message);
    vec![kept_by(HTTP_INTERFACE, interface, item)]
}

/// Whether MADS may list a proxy.
pub(super) fn has_proxy_metrics(world: &World) -> bool {
    let has_backend = |mesh: &Value| !mesh["metrics"]["enabledBackend"].text().is_empty();
    world.list(Kind::MeshMetric).next().is_some()
        || world
            .list(Kind::Mesh)
            .any(|it| has_backend(it.spec.value()))
}

pub(super) fn discovery(world: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    let (Some(interface), None) = (&change.running.remote_mads, &change.next.remote_mads) else {
        return Vec::new();
    };
    if !has_proxy_metrics(world) {
        return Vec::new();
    }

    let message = "Prometheus on another machine could no longer discover proxies";
    let item = Changed.on(MADS_INTERFACE, message);
    vec![kept_by(MADS_INTERFACE, interface, item)]
}

pub(super) fn metrics(_: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    if !change.running.has_public_metrics || change.next.has_public_metrics {
        return Vec::new();
    }

    let keep = KeepingSetting::Variable {
        name: "IKADA_DIAGNOSTICS_PUBLIC_METRICS",
        value: "true".to_owned(),
    };
    let message = "Prometheus would need a token for /metrics and to discover proxies";
    vec![AffectedItem {
        keep: Some(keep),
        ..Changed.on(PUBLIC_METRICS, message)
    }]
}

pub(super) fn local_users(_: &World, change: &SettingsChange) -> Vec<AffectedItem> {
    if !change.running.localhost_is_admin {
        return Vec::new();
    }

    let message = "of the machine's users, only root and the node's own would be administrators";
    vec![Changed.on(LOCALHOST_IS_ADMIN, message)]
}
