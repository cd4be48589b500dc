//! The detectors of upgrade notes, their pages in the manual, and `validate --strict`.

mod lockouts;

use crate::support::{ikadactl, read, text, yaml};
use ikada_checks::upgrade::{
    NOTES, NOTES_PAGE, NOTES_RELEASE, NoteDetector, SKIPPED_RELEASE_ID, UpgradeImpact,
    UpgradeReport,
};
use ikada_model::{Resource, rest};
use ikada_world::World;
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, path::Path, process::Output};

fn examples() -> Vec<Resource> {
    let list = yaml(include_str!("resources.yaml")).remove(0);
    list.as_array()
        .unwrap()
        .iter()
        .map(|item| rest::from_value_verbatim(item).unwrap())
        .collect()
}

fn report(versions: &[Option<&str>]) -> UpgradeReport {
    let world = examples()
        .into_iter()
        .fold(World::empty(), World::with_resource);
    let members = versions
        .iter()
        .map(|version| ("cp".to_owned(), version.map(str::to_owned)));
    UpgradeReport::of_cluster(&world, &Vec::from_iter(members), None)
}

async fn validate_strictly(resources: &[Value]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    for (at, resource) in resources.iter().enumerate() {
        fs::write(
            dir.path().join(format!("{at}.json")),
            format!("{resource:#}"),
        )
        .unwrap();
    }
    ikadactl(
        dir.path(),
        &["validate", "--strict", "-f", "."].map(str::to_owned),
    )
    .await
}

#[test]
fn each_detector_reports_the_affected_resources_and_no_others() {
    let resources = examples();
    let mut expected = BTreeSet::new();
    for resource in &resources {
        let ids = resource
            .label("note")
            .unwrap_or_default()
            .split_whitespace();
        expected.extend(ids.map(|id| (id, resource.key.to_string())));
    }

    let report = report(&[Some("0.6.0")]);

    let found = BTreeSet::from_iter(
        report
            .findings
            .iter()
            .map(|it| (it.id, it.item.subject.clone())),
    );
    assert_eq!(found, expected);
    assert_eq!(report.count(UpgradeImpact::Unknown), 0);
    for note in NOTES {
        if matches!(note.detector, NoteDetector::Resources(_)) {
            assert!(found.iter().any(|(id, _)| *id == note.id), "{}", note.id);
        }
    }
}

#[test]
fn the_manual_and_the_code_list_the_same_notes() {
    let (path, _) = NOTES_PAGE.split_once('#').unwrap();
    let page = read(
        &Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../..")
            .join(path),
    );
    let [major, minor, _] = NOTES_RELEASE;
    let heading = format!("Upgrade to {major}.{minor}\n");
    let section = page.split("\n## ").find(|text| text.starts_with(&heading));
    let items = Vec::from_iter(section.unwrap().split("\n- ").skip(1));

    assert_eq!(items.len(), NOTES.len());
    for (item, note) in items.iter().zip(NOTES) {
        let mark = match note.detector {
            NoteDetector::Resources(_) | NoteDetector::Lockout { .. } => " (detected)",
            NoteDetector::Missing { .. } => "",
        };
        let start = format!("`{}`{mark}: ", note.id);
        assert!(item.starts_with(&start), "{item}\nlacks {start}");
    }
}

#[test]
fn the_notes_apply_until_the_oldest_member_is_upgraded() {
    let applies = |versions: &[Option<&str>]| {
        let findings = report(versions).findings;
        findings.iter().any(|finding| finding.id == "role-secrets")
    };

    assert!(applies(&[Some("0.7.0"), Some("0.6.0")]));
    assert!(applies(&[Some("0.7.0-dev")]));
    assert!(!applies(&[Some("0.7.0")]));
    assert!(!applies(&[Some("0.10.0")]));
}

#[test]
fn a_version_whose_notes_are_not_known_is_reported() {
    for version in [None, Some("main"), Some("99.0.0")] {
        let report = report(&[Some("0.6.0"), version]);

        assert_eq!(
            report.findings[0].item.impact,
            UpgradeImpact::Unknown,
            "{version:?}"
        );
    }
}

#[test]
fn the_notes_are_those_of_this_release() {
    let [major, minor, _] = NOTES_RELEASE;

    assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{major}.{minor}.")));
}

#[test]
fn a_member_before_the_last_release_is_a_finding_even_with_an_empty_store() {
    for version in ["0.1.0", "0.5.0", "0.6.0-dev"] {
        let members = [("new", "0.6.0"), ("old", version)]
            .map(|(name, version)| (name.to_owned(), Some(version.to_owned())));

        let report = UpgradeReport::of_cluster(&World::empty(), &members, None);

        let [finding] = &report.findings[..] else {
            panic!("{report:?}");
        };
        assert_eq!(finding.id, SKIPPED_RELEASE_ID);
        assert_eq!(finding.item.subject, "old");
        assert_eq!(finding.item.impact, UpgradeImpact::Changed);
    }
}

#[tokio::test]
async fn strict_validation_prints_a_note_and_passes() {
    let role = json!({"type": "AccessRole", "name": "team", "rules": [{"access": ["UPDATE"]}]});

    let output = validate_strictly(&[role]).await;

    assert!(output.status.success(), "{output:?}");
    assert!(text(&output.stderr).contains("(role-secrets)"));
}

#[tokio::test]
async fn strict_validation_rejects_a_limit_that_an_action_ignores() {
    let rule = json!({"names": ["web"], "access": ["VIEW_STATS", "GENERATE_USER_TOKEN"]});
    let role = json!({"type": "AccessRole", "name": "team", "rules": [rule]});

    let output = validate_strictly(&[role]).await;

    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("it does not limit GENERATE_USER_TOKEN"));
}

#[cfg(feature = "opa")]
#[tokio::test]
async fn strict_validation_compiles_a_module_whose_secret_is_among_the_files() {
    // The module is `package a` with `allow if count(5)`.
    let data = "cGFja2FnZSBhCmFsbG93IGlmIGNvdW50KDUp";
    let secret = json!({"type": "Secret", "name": "module", "data": data});
    let conf = json!({"appendPolicies": [{"rego": {"secret": "module"}}]});
    let policy = json!({"type": "MeshOPA", "name": "p", "spec": {"default": conf}});

    let alone = validate_strictly(std::slice::from_ref(&policy)).await;
    let together = validate_strictly(&[policy, secret]).await;

    assert!(alone.status.success(), "{alone:?}");
    assert!(!together.status.success());
    assert!(text(&together.stderr).contains("appendPolicies[0].rego"));
}

#[tokio::test]
async fn strict_validation_rejects_an_identity_that_pods_of_any_namespace_could_take() {
    for (path, is_valid) in [
        (r#"/app/{{ label "app" }}"#, false),
        (r#"/ns/{{ .Namespace }}/app/{{ label "app" }}"#, true),
    ] {
        let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true});
        let identity = json!({
            "apiVersion": "kuma.io/v1alpha1",
            "kind": "MeshIdentity",
            "metadata": {"name": "pods", "namespace": "kuma-system"},
            "spec": {
                "selector": {"dataplane": {"matchLabels": {}}},
                "spiffeID": {"path": path},
                "provider": {"type": "Bundled", "bundled": bundled},
            },
        });

        let output = validate_strictly(&[identity]).await;

        let printed = text(&output.stderr);
        assert_eq!(output.status.success(), is_valid, "{printed}");
        assert_eq!(printed.contains("can set the label app"), !is_valid);
    }
}

#[tokio::test]
async fn strict_validation_rejects_a_producer_policy_beyond_its_limits() {
    let to = json!({
        "targetRef": {"kind": "MeshService", "name": "web"},
        "default": {"http": {"numRetries": 99}},
    });
    let retry = json!({
        "type": "MeshRetry",
        "name": "producer",
        "labels": {"k8s.kuma.io/namespace": "shop", "kuma.io/policy-role": "producer"},
        "spec": {"to": [to]},
    });

    let output = validate_strictly(&[retry]).await;

    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("numRetries"), "{output:?}");
}

#[tokio::test]
async fn a_tcp_health_check_passes_strict_validation() {
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"tcp": {}}}]);
    let check =
        json!({"type": "MeshHealthCheck", "mesh": "default", "name": "db", "spec": {"to": to}});

    let output = validate_strictly(&[check]).await;

    assert!(output.status.success(), "{output:?}");
}
