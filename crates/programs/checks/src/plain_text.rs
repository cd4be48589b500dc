//! Checks the callers that reach sidecars without mTLS.
//!
//! Only a caller that has reached an application can cause a finding, so a port scan cannot. All
//! others are summed up in a few notes.

use ikada_api_types::{
    adoption::{PlainTextCall, PlainTextOutcome},
    cause::Cause,
    check::{Finding, Severity},
};
use ikada_model::{
    Kind, Resource, Timestamp,
    kinds::mesh_traffic_permission::{MeshTrafficPermission, PLAIN_TEXT_FROM},
};
use ikada_traffic::{
    first_names,
    plain_text::{
        CURRENT_SECONDS, PlainTextView, QUIET_SECONDS, ReportGap, allow_command, is_known,
        is_locked_out, last_seen, still_calls,
    },
};
use ikada_world::World;
use std::collections::BTreeSet;

/// A note names this many services, addresses or proxies.
const NAMED: usize = 5;

/// What the check of the callers in plain text has found.
#[derive(Default)]
pub(super) struct PlainTextCheck {
    pub(super) findings: Vec<Finding>,
    /// The services that accept callers which have not joined.
    unfinished: BTreeSet<String>,
    /// The callers that will be rejected if they call again, each with its port.
    silent: BTreeSet<String>,
    /// The first addresses that were only ever rejected.
    strangers: BTreeSet<String>,
    /// How many callers were, once for each port of each proxy.
    stranger_count: usize,
    /// The proxies whose lists have lost callers.
    overflowed: BTreeSet<String>,
    /// The networks that permissions allow, each with its permission.
    allowed: BTreeSet<String>,
}

impl PlainTextCheck {
    /// `own_zone` is `None` on a global.
    pub(super) fn of(world: &World, own_zone: Option<&str>, now: Timestamp) -> PlainTextCheck {
        let mut check = PlainTextCheck::default();
        for mesh in world.list(Kind::Mesh) {
            let view = PlainTextView::new(world, mesh.name(), own_zone, now);
            for proxy in view.proxies() {
                check.add_proxy(&view, proxy);
            }
        }
        for permission in world.list(Kind::MeshTrafficPermission) {
            check.add_permission(permission);
        }
        check
    }

    fn add_proxy(&mut self, view: &PlainTextView<'_>, proxy: &Resource) {
        let Some(report) = view.report(proxy) else {
            return;
        };

        for call in view.calls_where(proxy, is_known) {
            self.add_known(proxy, &call);
        }

        for caller in report.callers.iter().filter(|it| !is_known(it)) {
            if view.seconds_ago(caller) <= QUIET_SECONDS {
                self.stranger_count += 1;
                if self.strangers.len() < NAMED {
                    self.strangers.insert(caller.address.to_string());
                }
            }
        }

        let mut gaps = report
            .ports
            .iter()
            .filter_map(|it| view.gap(proxy, it.port));
        if gaps.any(|gap| matches!(gap, ReportGap::Overflow(_))) {
            self.overflowed.insert(proxy.name().to_owned());
        }
    }

    fn add_known(&mut self, proxy: &Resource, call: &PlainTextCall) {
        if !still_calls(call, QUIET_SECONDS) {
            return;
        }

        match call.outcome {
            PlainTextOutcome::Allowed => {}
            PlainTextOutcome::Accepted => {
                self.unfinished.insert(call.service.clone());
            }
            PlainTextOutcome::Rejected if call.bypasses => self.findings.push(bypass(proxy, call)),
            PlainTextOutcome::Rejected if is_locked_out(call) => {
                self.findings.push(rejection(proxy, call));
            }
            // A denial is somebody's decision.
            PlainTextOutcome::Rejected if call.permission.is_some() => {}
            PlainTextOutcome::Rejected => {
                let text = format!("{} to {}:{}", call.address, call.service, call.port);
                self.silent.insert(text);
            }
        }
    }

    fn add_permission(&mut self, permission: &Resource) {
        if !permission.spec.text().contains(PLAIN_TEXT_FROM) {
            return;
        }
        let Ok(MeshTrafficPermission(spec)) = serde_json::from_str(permission.spec.text()) else {
            return;
        };

        let rules = spec.rules.iter().flatten();
        let items = rules.flat_map(|rule| rule.default.allow.iter().flatten());
        for network in items.filter_map(|item| item.plain_text_from.as_ref()) {
            let name = permission.display_name();
            self.allowed.insert(format!("{network} ({name})"));
        }
    }

    /// At most one note of each sort, however many callers there are.
    pub(super) fn notes(&self) -> Vec<String> {
        let names = |all: &BTreeSet<String>| (!all.is_empty()).then(|| first_names(all, NAMED));

        let notes = [
            names(&self.unfinished).map(|names| {
                format!(
                    "These services still have callers in plain text, to which no permission \
                     applies: {names}. `ikadactl adopt status` names the callers."
                )
            }),
            names(&self.silent).map(|names| {
                format!(
                    "These callers have used plain text, and will be rejected if they call again: \
                     {names}. `ikadactl adopt status` has the next step."
                )
            }),
            names(&self.allowed).map(|names| format!("Permissions allow plain text from {names}.")),
            names(&self.strangers).map(|names| {
                format!(
                    "Sidecars have rejected callers in plain text that have never reached their \
                     ports ({}, such as {names}). `ikadactl why ADDRESS SERVICE` explains one.",
                    self.stranger_count
                )
            }),
            names(&self.overflowed).map(|names| {
                format!(
                    "These proxies had too many callers in plain text, so some are missing from \
                     their reports: {names}."
                )
            }),
        ];
        notes.into_iter().flatten().collect()
    }
}

fn join_or_allow(proxy: &Resource, call: &PlainTextCall) -> String {
    format!(
        "Let the caller join the mesh, or allow its address with `{}`.",
        allow_command(proxy.mesh(), &call.service, &call.address, call.port)
    )
}

fn rejection(proxy: &Resource, call: &PlainTextCall) -> Finding {
    let severity = if call.seconds_ago <= CURRENT_SECONDS {
        Severity::Critical
    } else {
        Severity::Warning
    };
    let message = format!(
        "it rejects {}, which has reached {}:{} in plain text before, and {}",
        call.caller(),
        call.service,
        call.port,
        last_seen(call)
    );
    Cause::PlainTextRejected.finding(severity, &proxy.key, message, join_or_allow(proxy, call))
}

fn bypass(proxy: &Resource, call: &PlainTextCall) -> Finding {
    let message = format!(
        "a connection from {} to {}:{} is older than the join, and bypasses the sidecar in plain \
         text",
        call.caller(),
        call.service,
        call.port
    );
    let fix = if call.permission.is_some() {
        "Close the connection. A permission denies the caller's next one.".to_owned()
    } else if call.workloads.is_empty() {
        let first = join_or_allow(proxy, call);
        format!("{first} Otherwise its next connection is rejected. Then make it reconnect.")
    } else {
        "Make the caller reconnect. A workload then uses mTLS, and any other process is rejected."
            .to_owned()
    };
    Cause::SidecarBypassed.finding(Severity::Warning, &proxy.key, message, fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::world;
    use ikada_model::now;
    use serde_json::{Value, json};

    const HOUR: i64 = 3600;

    /// A caller of `db`, with these fields.
    fn caller(address: &str, seconds_ago: i64, mut fields: Value) -> Value {
        fields["address"] = address.into();
        fields["port"] = 5432.into();
        fields["lastCall"] = json!(Timestamp(now().0 - seconds_ago * 1_000_000_000));
        fields
    }

    /// `db` is at 10.0.0.2, and `web` at 10.0.0.1. A permission may have one rule.
    fn check(mode: &str, mut report: Value, rule: Option<Value>) -> PlainTextCheck {
        let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
        let mesh = json!({"mtls": {"enabledBackend": "ca", "backends": [backend]}});
        let proxy = |service: &str, address: &str| {
            let inbound = json!({"port": 5432, "tags": {"kuma.io/service": service}});
            json!({"networking": {"address": address, "inbound": [inbound]}})
        };
        report["ports"] = json!([{"port": 5432, "since": now()}]);

        let mut resources = vec![
            (Kind::Mesh, "", "default", mesh),
            (
                Kind::Dataplane,
                "default",
                "web-1",
                proxy("web", "10.0.0.1"),
            ),
            (Kind::Dataplane, "default", "db-1", proxy("db", "10.0.0.2")),
            (Kind::DataplaneInsight, "default", "web-1", json!({})),
            (
                Kind::DataplaneInsight,
                "default",
                "db-1",
                json!({"plainText": report}),
            ),
        ];
        if let Some(rule) = rule {
            let spec = json!({"rules": [{"default": rule}]});
            resources.push((Kind::MeshTrafficPermission, "default", "legacy", spec));
        }
        PlainTextCheck::of(&world(&resources), Some("default"), now())
    }

    fn of_strict(caller: Value) -> PlainTextCheck {
        check("STRICT", json!({"callers": [caller]}), None)
    }

    fn rejected(address: &str, seconds_ago: i64) -> Value {
        let fields = json!({"accepted": 5, "rejected": 1, "isRejected": true});
        caller(address, seconds_ago, fields)
    }

    #[test]
    fn a_strict_mesh_without_callers_has_no_finding_and_no_note() {
        let check = check("STRICT", json!({}), None);

        assert!(check.findings.is_empty());
        assert!(check.notes().is_empty());
    }

    #[test]
    fn a_known_caller_that_is_rejected_is_a_finding_until_it_is_allowed() {
        let report = json!({"callers": [rejected("10.0.0.9", 5)]});

        let found = check("STRICT", report.clone(), None).findings;
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].id, "plain-text-rejected");
        assert_eq!(found[0].severity, Severity::Critical);
        assert!(
            found[0]
                .fix
                .contains("`ikadactl adopt allow db 10.0.0.9 --port 5432`")
        );

        let allow = json!({"allow": [{"plainTextFrom": "10.0.0.0/24"}]});
        let fixed = check("STRICT", report, Some(allow));
        assert!(fixed.findings.is_empty());
        assert_eq!(
            fixed.notes(),
            ["Permissions allow plain text from 10.0.0.0/24 (legacy)."]
        );
    }

    #[test]
    fn a_caller_that_a_permission_denies_is_not_reported() {
        let report = json!({"callers": [rejected("10.0.0.9", 5)]});
        let deny = json!({"deny": [{"plainTextFrom": "10.0.0.9"}]});

        let check = check("STRICT", report, Some(deny));

        assert!(check.findings.is_empty());
        assert!(check.notes().is_empty());
    }

    #[test]
    fn a_workload_that_bypasses_a_sidecar_only_has_to_reconnect() {
        let found = of_strict(caller("10.0.0.1", 5, json!({"bypasses": true}))).findings;

        assert!(found[0].fix.starts_with("Make the caller reconnect."));
    }

    #[test]
    fn an_old_rejection_becomes_a_warning_and_then_a_note() {
        let last_night = of_strict(rejected("10.0.0.9", 8 * HOUR));
        assert_eq!(last_night.findings[0].severity, Severity::Warning);

        let last_week = of_strict(rejected("10.0.0.9", 170 * HOUR));
        assert!(last_week.findings.is_empty());
        assert!(last_week.notes()[0].contains("call again: 10.0.0.9 to db:5432."));
    }

    #[test]
    fn a_caller_that_has_probably_joined_is_forgotten_sooner() {
        let last_night = of_strict(rejected("10.0.0.1", 8 * HOUR));
        assert!(last_night.findings.is_empty());
        assert_eq!(last_night.notes().len(), 1);

        let last_week = of_strict(rejected("10.0.0.1", 170 * HOUR));
        assert!(last_week.notes().is_empty());
    }

    #[test]
    fn a_connection_that_bypasses_a_sidecar_is_a_finding_only_at_a_strict_port() {
        let report = json!({"callers": [caller("10.0.0.9", 99 * HOUR, json!({"bypasses": true}))]});

        let found = check("STRICT", report.clone(), None).findings;
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].id, "sidecar-bypassed");
        assert!(found[0].message.contains("from 10.0.0.9 to db:5432"));

        let permissive = check("PERMISSIVE", report, None);
        assert!(permissive.findings.is_empty());
        assert!(permissive.notes()[0].contains("to which no permission applies: db."));
    }

    #[test]
    fn a_port_scan_is_one_short_note() {
        let fields = json!({"rejected": 1, "isRejected": true});
        let scan = (0..=255).map(|host| caller(&format!("10.6.6.{host}"), 5, fields.clone()));
        let report = json!({"callers": Vec::from_iter(scan), "lostRejected": now()});

        let check = check("STRICT", report, None);

        let notes = check.notes();
        assert!(check.findings.is_empty());
        assert_eq!(notes.len(), 1);
        assert!(notes[0].contains("(256, such as 10.6.6.0, "));
        assert!(notes[0].len() < 250);
    }

    #[test]
    fn a_list_that_has_lost_known_callers_is_a_note() {
        let check = check("PERMISSIVE", json!({"lostAccepted": now()}), None);

        assert!(check.notes()[0].ends_with("missing from their reports: db-1."));
    }
}
