//! The zones and clients that the new defaults would lock out.

use crate::support::yaml;
use ikada_checks::upgrade::{AccessSettings, KeepingSetting, SettingsChange, UpgradeReport};
use ikada_config::files::effective_settings;
use ikada_model::rest;
use ikada_world::World;
use serde_json::Value;

/// What `GET /config` of a global of 0.6.0 shows by default.
const OPEN_GLOBAL: &str = "
mode: global
access: {type: static}
apiServer: {http: {interface: 0.0.0.0}, authn: {anonymousAccess: write, localhostIsAdmin: true}}
multizone: {global: {kds: {auth: {type: none}}}}
";
/// The same for a zone that has closed everything.
const CLOSED_ZONE: &str = "
access: {type: rbac}
apiServer: {http: {interface: 127.0.0.1}, authn: {anonymousAccess: none, localhostIsAdmin: false}}
monitoringAssignmentServer: {interface: ''}
";
const ZONES: &str = "
- {type: Zone, name: east}
- {type: ZoneInsight, name: east, subscriptions: [{authTokenProvided: true}, {id: last}]}
- {type: Zone, name: west}
- {type: ZoneInsight, name: west, subscriptions: [{authTokenProvided: true}]}
";
const PUBLIC_METRICS: (&str, &str) = ("IKADA_DIAGNOSTICS_PUBLIC_METRICS", "true");

fn world(resources: &str) -> World {
    let list = yaml(resources).remove(0);
    let items = list.as_array().unwrap().iter();
    items
        .map(|item| rest::from_value_verbatim(item).unwrap())
        .fold(World::empty(), World::with_resource)
}

/// The report for a node of 0.6.0 that shows `running`, and whose successor gets `variables`.
fn report(running: &str, resources: &str, variables: &[(&str, &str)]) -> UpgradeReport {
    let running: Value = yaml(running).remove(0);
    let variables = variables.iter();
    let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let change = SettingsChange {
        running: AccessSettings::of(&running),
        next: AccessSettings::of(&effective_settings(None, variables).unwrap()),
    };

    let members = [("cp".to_owned(), Some("0.6.0".to_owned()))];
    UpgradeReport::of_cluster(&world(resources), &members, Some(&change))
}

/// Each finding's note, with the setting that keeps it.
fn steps(report: &UpgradeReport) -> Vec<String> {
    let findings = report.findings.iter();
    Vec::from_iter(findings.map(|finding| match &finding.item.keep {
        Some(KeepingSetting::File { key, value }) => format!("{} {key}: {value}", finding.id),
        Some(KeepingSetting::Variable { name, value }) => format!("{} {name}={value}", finding.id),
        None => finding.id.to_owned(),
    }))
}

#[test]
fn each_open_default_is_a_finding_with_the_setting_that_keeps_it() {
    let report = report(OPEN_GLOBAL, ZONES, &[]);

    let expected = [
        "anonymous-access apiServer.authn.anonymousAccess: write",
        "zone-tokens multizone.global.kds.auth.type: none",
        "roles access.type: static",
        "plain-http apiServer.http.interface: 0.0.0.0",
        "public-metrics IKADA_DIAGNOSTICS_PUBLIC_METRICS=true",
        "local-admins",
    ];
    assert_eq!(steps(&report), expected);
    assert!(report.findings[1].item.subject.contains("east"));
}

#[test]
fn settings_that_keep_the_open_values_leave_only_the_local_users() {
    let kept = [
        ("IKADA_API_SERVER_AUTHN_ANONYMOUS_ACCESS", "write"),
        ("IKADA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
        ("IKADA_ACCESS_TYPE", "static"),
        ("IKADA_API_SERVER_HTTP_INTERFACE", "0.0.0.0"),
    ];

    assert_eq!(steps(&report(OPEN_GLOBAL, ZONES, &kept)), ["local-admins"]);
}

#[test]
fn a_closed_cluster_needs_only_the_step_for_its_metrics() {
    let own_zone = "[{type: Zone, name: default}]";

    let without_step = report(CLOSED_ZONE, own_zone, &[]);
    let with_step = report(CLOSED_ZONE, own_zone, &[PUBLIC_METRICS]);

    assert_eq!(without_step.findings.len(), 1);
    assert_eq!(without_step.findings[0].id, "public-metrics");
    assert!(with_step.findings.is_empty());
    assert!(with_step.unchecked.iter().any(|it| it.id == "other-nodes"));
}

#[test]
fn an_exempt_zone_is_no_finding_but_its_address_is_not_checked() {
    let exemption = (
        "IKADA_MULTIZONE_GLOBAL_KDS_AUTH_EXEMPT_ZONES",
        "east=10.0.0.0/8",
    );

    let report = report(OPEN_GLOBAL, ZONES, &[exemption]);

    assert!(!report.findings.iter().any(|it| it.id == "zone-tokens"));
    assert!(report.unchecked.iter().any(|it| it.id == "zone-tokens"));
}

#[test]
fn discovery_is_a_finding_only_if_it_was_open_and_proxies_have_metrics() {
    let metrics = "[{type: MeshMetric, mesh: m, name: all, spec: {}}]";
    let open = "apiServer: {authn: {anonymousAccess: read}}";
    let step = "proxy-discovery monitoringAssignmentServer.interface: 0.0.0.0".to_owned();

    assert!(steps(&report(open, metrics, &[])).contains(&step));
    assert!(!steps(&report(open, "[]", &[])).contains(&step));
    assert!(!steps(&report(CLOSED_ZONE, metrics, &[])).contains(&step));
}

#[test]
fn a_backup_leaves_the_settings_unchecked() {
    let report = UpgradeReport::of_backup(&world(ZONES), "file".to_owned(), "0.6.0".to_owned());

    assert!(report.findings.is_empty());
    for id in ["anonymous-access", "zone-tokens", "roles", "plain-http"] {
        assert!(report.unchecked.iter().any(|it| it.id == id), "{id}");
    }
}
