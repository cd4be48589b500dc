//! The detectors of upgrade notes, their pages in the manual, and `validate --strict`.

mod lockouts;

use crate::support::{ikadactl, read, text, yaml};
use ikada_checks::upgrade::{
    NoteDetector, RELEASES, SKIPPED_RELEASE_ID, UpgradeImpact, UpgradeReport,
};
use ikada_model::{Resource, rest};
use ikada_world::World;
use serde_json::json;
use std::{fs, path::Path, process::Output};

#[cfg(feature = "opa")]
mod detectors {
    use super::*;
    use ikada_checks::upgrade::all_notes;
    use ikada_rego_evaluator as _;
    use std::collections::BTreeSet;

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

        let mut report = report(&[Some("0.3.0")]);
        report.ignore(&[SKIPPED_RELEASE_ID]);

        let found = BTreeSet::from_iter(
            report
                .findings
                .iter()
                .map(|it| (it.id, it.item.subject.replace("the token of ", ""))),
        );
        assert_eq!(Vec::from_iter(&found ^ &expected), []);
        assert_eq!(report.count(UpgradeImpact::Unknown), 0);
        for note in all_notes() {
            if matches!(
                note.detector,
                NoteDetector::Resources(_) | NoteDetector::Partial { .. }
            ) {
                assert!(found.iter().any(|(id, _)| *id == note.id), "{}", note.id);
            }
        }
    }

    #[tokio::test]
    async fn strict_validation_rejects_only_rego_that_cannot_be_intended() {
        for (rules, is_valid, is_reported) in [
            ("deny if not ok(input.token)", false, true),
            ("deny if {\n not input.h[\"x-é\"] in {1}\n}", false, true),
            (
                "deny if input.attributes.request.time > \"2020\"",
                false,
                true,
            ),
            (
                "deny if time.parse_rfc3339_ns(input.attributes.request.time)",
                false,
                true,
            ),
            ("allow if not ok(input.token)", true, true),
            (
                "deny if not input.token\ndeny if not ok(input.token)",
                true,
                true,
            ),
            ("deny if input.attributes.request.http.size > 5", true, true),
            ("deny if { input.token; not ok(input.token) }", true, false),
            (
                "import future.keywords.not\ndeny if not ok(input.token)",
                true,
                false,
            ),
            (
                "deny if not input.token == \"not ok(input.a)\" # not ok(input.b)",
                true,
                false,
            ),
            (
                "deny if not ok(input.attributes.request.http.path)",
                true,
                false,
            ),
            (
                "deny if input.attributes.request.time.seconds > 5",
                true,
                false,
            ),
            (
                "deny if { input.user.name; not ok(input.user) }",
                true,
                false,
            ),
            (
                "deny if { input.username; not ok(input.user) }",
                false,
                true,
            ),
            ("deny if not count([x | x := input.a[_]]) > 0", true, true),
            (
                "deny if not ok(object.get(input.parsed_query, \"a\", 1))",
                true,
                false,
            ),
            (
                "deny if not ok(input.attributes.source.address)",
                true,
                false,
            ),
            ("deny if not input.a == -1", true, false),
            ("deny if not input.a ==\n lower(input.b)", false, true),
            (
                "deny if not input.attributes.request.http.size < 5",
                true,
                true,
            ),
            (
                "deny if { count([y | y := input.a]) < 5; not ok(input.a) }",
                true,
                true,
            ),
            (
                "deny if object.get(input.h, \"a\", 0) == 0\ndeny if not ok(input.h.a)",
                true,
                true,
            ),
        ] {
            let module = format!("package p\n{rules}\nallow := true\nok(x) if x == 1");
            let conf = json!({"appendPolicies": [{"rego": {"inlineString": module}}]});
            let policy = json!({"type": "MeshOPA", "name": "p", "spec": {"default": conf}});

            let output = validate_strictly(&policy).await;

            let printed = text(&output.stderr);
            assert_eq!(output.status.success(), is_valid, "{rules}: {printed}");
            assert_eq!(
                printed.contains("(rego-"),
                is_reported,
                "{rules}: {printed}"
            );
        }
    }

    #[tokio::test]
    async fn a_secret_outside_the_files_is_reported_as_not_checked() {
        let conf = json!({"appendPolicies": [{"rego": {"secret": "elsewhere"}}]});
        let policy = json!({"type": "MeshOPA", "name": "p", "spec": {"default": conf}});

        let output = validate_strictly(&policy).await;

        assert!(output.status.success());
        assert!(text(&output.stderr).contains("was not checked"));
    }
}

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

async fn validate_strictly(resource: &serde_json::Value) -> Output {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("r.json"), format!("{resource:#}")).unwrap();
    ikadactl(
        dir.path(),
        &["validate", "--strict", "-f", "r.json"].map(str::to_owned),
    )
    .await
}

#[test]
fn the_manual_and_the_code_list_the_same_notes() {
    for release in RELEASES {
        let (path, _) = release.page.split_once('#').unwrap();
        let page = read(
            &Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../../..")
                .join(path),
        );
        let [major, minor, _] = release.version;
        let heading = format!("Upgrade to {major}.{minor}\n");
        let section = page.split("\n## ").find(|text| text.starts_with(&heading));
        let items = Vec::from_iter(section.unwrap().split("\n- ").skip(1));

        assert_eq!(items.len(), release.notes.len(), "{}", release.page);
        for (item, note) in items.iter().zip(release.notes) {
            let mark = match note.detector {
                NoteDetector::Resources(_)
                | NoteDetector::Partial { .. }
                | NoteDetector::Lockout { .. } => " (detected)",
                NoteDetector::Machine(_) | NoteDetector::Settings => " (detected on the node)",
                NoteDetector::Missing { .. } => "",
            };
            let start = format!("`{}`{mark}: ", note.id);
            assert!(item.starts_with(&start), "{item}\nlacks {start}");
        }
    }
}

#[test]
fn only_notes_newer_than_the_oldest_member_apply() {
    let applies = |versions: &[Option<&str>], id: &str| {
        report(versions)
            .findings
            .iter()
            .any(|finding| finding.id == id)
    };

    assert!(applies(&[Some("0.4.0"), Some("0.3.0")], "identity-labels"));
    assert!(!applies(&[Some("0.4.0")], "identity-labels"));
    assert!(applies(&[Some("0.5.0-dev")], "role-limits"));
    assert!(!applies(&[Some("0.10.0")], "role-limits"));
}

#[test]
fn a_version_whose_notes_are_not_known_is_reported() {
    for version in [
        None,
        Some("main"),
        Some("0.1.0"),
        Some("0.3.0-dev"),
        Some("99.0.0"),
    ] {
        let report = report(&[Some("0.4.0"), version]);

        assert_eq!(
            report.findings[0].item.impact,
            UpgradeImpact::Unknown,
            "{version:?}"
        );
    }
}

#[tokio::test]
async fn a_role_that_passed_strict_validation_in_0_4_still_passes() {
    let rule = json!({"names": ["web"], "access": ["VIEW_STATS", "GENERATE_USER_TOKEN"]});
    let role = json!({"type": "AccessRole", "name": "team", "rules": [rule]});

    let output = validate_strictly(&role).await;

    assert!(output.status.success(), "{output:?}");
    assert!(text(&output.stderr).contains("(role-limits)"));
}

#[tokio::test]
async fn a_tcp_health_check_still_passes_strict_validation() {
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"tcp": {}}}]);
    let check =
        json!({"type": "MeshHealthCheck", "mesh": "default", "name": "db", "spec": {"to": to}});

    let output = validate_strictly(&check).await;

    assert!(output.status.success(), "{output:?}");
}

#[test]
fn this_release_has_a_list_of_notes() {
    let [major, minor, _] = RELEASES.last().unwrap().version;

    assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{major}.{minor}.")));
}

#[test]
fn skipping_a_release_is_a_finding_even_with_an_empty_store() {
    let members = [("cp".to_owned(), Some("0.3.0".to_owned()))];

    let report = UpgradeReport::of_cluster(&World::empty(), &members, None);

    assert_eq!(report.count(UpgradeImpact::Changed), 1);
    assert_eq!(report.findings[0].id, SKIPPED_RELEASE_ID);
}

#[test]
fn a_note_with_a_partial_detector_is_also_listed_as_not_checked() {
    let report = report(&[Some("0.3.0")]);

    for id in [
        "identity-labels",
        "producer-limits",
        "reserved-labels",
        "rego-builtins",
        "rego-input",
        "method-case",
    ] {
        assert!(report.unchecked.iter().any(|note| note.id == id), "{id}");
    }
}
