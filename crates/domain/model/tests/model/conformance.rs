//! The corpus suites `validation-legacy` and `label-validation` against this crate alone: bodies go
//! through decoding and validation in the order of a PUT, without a server. Cases of kinds that are
//! not implemented are counted, not judged.

use ikada_model::{
    Dataplane, Json, JsonExt, Key, Kind, Labels, Mesh, Mode, Resource, Violation,
    decode::{self, DecodeError},
    ident,
    kinds::{
        Shape,
        mesh_external_service::{MeshExternalService, MeshExternalServiceStatus},
        mesh_identity::{MeshIdentity, MeshIdentityStatus},
        mesh_multi_zone_service::{MeshMultiZoneService, MeshMultiZoneServiceStatus},
        mesh_open_telemetry_backend::MeshOpenTelemetryBackendStatus,
        mesh_trust::MeshTrustStatus,
        mesh_zone_address::MeshZoneAddress,
        spec_of,
        workload::WorkloadStatus,
    },
    labels,
    meta::META_KEYS,
    violation::Violations,
    yaml,
};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// Files below `dir` with one of these endings, sorted.
fn files(dir: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, endings));
        } else if endings.iter().any(|e| path.to_string_lossy().ends_with(e)) {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn is_flat(kind: Kind) -> bool {
    matches!(spec_of(kind).shape, Shape::Flat(_))
}

/// All objects within `value` that are whole resources of an implemented kind.
fn resources<'a>(value: &'a Value, found: &mut Vec<(Kind, &'a Value)>) {
    match value {
        Value::Array(items) => items.iter().for_each(|v| resources(v, found)),
        Value::Object(m) if value["type"].text().ends_with("Overview") => {
            let parts = [
                ("dataplane", Kind::Dataplane),
                ("dataplaneInsight", Kind::DataplaneInsight),
                ("zone", Kind::Zone),
                ("zoneInsight", Kind::ZoneInsight),
                ("zoneIngress", Kind::ZoneIngress),
                ("zoneIngressInsight", Kind::ZoneIngressInsight),
                ("zoneEgress", Kind::ZoneEgress),
                ("zoneEgressInsight", Kind::ZoneEgressInsight),
            ];
            found.extend(
                parts
                    .into_iter()
                    .filter_map(|(key, kind)| Some((kind, m.get(key)?))),
            );
        }
        Value::Object(m) => match m
            .get("type")
            .and_then(Value::as_str)
            .and_then(Kind::by_name)
        {
            Some(kind) if m.contains_key("name") && (is_flat(kind) || m.contains_key("spec")) => {
                found.push((kind, value))
            }
            _ => m.values().for_each(|v| resources(v, found)),
        },
        _ => {}
    }
}

/// The part of a resource that becomes its canonical spec: flat ones have it among their meta data.
fn spec_part(kind: Kind, resource: &Value) -> &Value {
    if is_flat(kind) {
        resource
    } else {
        &resource["spec"]
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn cases(suite: &Path) -> Vec<(PathBuf, Value)> {
    let mut dirs: Vec<PathBuf> = fs::read_dir(suite)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.join("case.yaml").is_file())
        .collect();
    dirs.sort();
    assert!(!dirs.is_empty(), "no cases in {}", suite.display());
    dirs.into_iter()
        .map(|dir| {
            (
                dir.clone(),
                yaml::parse(&read(&dir.join("case.yaml"))).unwrap(),
            )
        })
        .collect()
}

/// Kind, mesh and name of `/meshes/{m}/{path}/{n}` or `/{path}/{n}`.
fn target(path: &str) -> (Kind, String, String) {
    let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    match parts.as_slice() {
        ["meshes", mesh, segment, name] => (
            Kind::by_path(segment).unwrap(),
            (*mesh).to_owned(),
            (*name).to_owned(),
        ),
        [segment, name] => (
            Kind::by_path(segment).unwrap(),
            String::new(),
            (*name).to_owned(),
        ),
        _ => panic!("unexpected path {path}"),
    }
}

/// The statuses that a step allows.
fn statuses(step: &Value) -> Vec<u64> {
    match &step["status"] {
        Value::Array(all) => all.iter().filter_map(Value::as_u64).collect(),
        one => one.as_u64().into_iter().collect(),
    }
}

/// What a PUT of `body` by mode `rules` answers as far as this crate decides it: status and
/// violations.
fn put(rules: &labels::Rules<'_>, path: &str, body: &str) -> (u64, Vec<Violation>) {
    let (kind, mesh, name) = target(path);
    let answer = decode::from_bytes(kind, body.as_bytes());
    let decoded = match answer {
        Err(DecodeError::Malformed(detail)) => return (400, vec![Violation::new("", detail)]),
        Err(DecodeError::Invalid(violations)) => return (400, violations),
        Ok(decoded) => decoded,
    };
    let mut out = Violations::new();
    if decoded.name != name {
        out.add("name", "name from the URL has to be the same as in body");
    }
    if decoded.type_name != kind.name() {
        out.add("type", "type from the URL has to be the same as in body");
    }
    if kind.is_mesh_scoped() && decoded.mesh.as_deref() != Some(mesh.as_str()) {
        out.add("mesh", "mesh from the URL has to be the same as in body");
    }
    labels::validate(rules, kind, &mesh, &decoded.labels, &mut out);
    // The identifiers of the body are judged, not those of the path.
    ident::validate(
        kind,
        decoded.mesh.as_deref().unwrap_or(""),
        &decoded.name,
        &mut out,
    );
    if out.is_empty() {
        let spec = decode::default_spec(kind, decoded.spec.value());
        out.extend(decode::validate(kind, &mesh, &name, &decoded.labels, &spec));
    }
    if out.is_empty() {
        (201, Vec::new())
    } else {
        (400, out.into_vec())
    }
}

fn sorted(mut violations: Vec<Violation>) -> Vec<Violation> {
    violations.sort();
    violations
}

fn expected_violations(
    dir: &Path,
    step: &Value,
    list: &str,
    message: &str,
) -> (Vec<Violation>, bool) {
    let Some(file) = step.get("expect").and_then(Value::as_str) else {
        return (Vec::new(), false);
    };
    let expected = yaml::parse(&read(&dir.join(file))).unwrap();
    let violations = expected[list]
        .as_array()
        .into_iter()
        .flatten()
        .map(|v| Violation::new(v["field"].text(), v[message].text()))
        .collect();
    let schema_first = expected
        .get("schema_refuses_first")
        .is_some_and(|v| *v != Value::Bool(false) && !v.is_null());
    (violations, schema_first)
}

#[test]
#[ignore = "needs shared"]
fn validation_legacy() {
    let corpus = ikada_testkit::shared("conformance");
    let rules = labels::Rules {
        mode: Mode::Zone { federated: false },
        zone: "default",
        disable_origin_validation: false,
    };
    let mut counts: BTreeMap<Kind, usize> = BTreeMap::new();
    let mut failures = Vec::new();
    for (dir, case) in cases(&corpus.join("validation-legacy")) {
        let id = case["id"].text().to_owned();
        assert_eq!(
            case["drivable"].text(),
            "rest",
            "{id}: the suite is read as plain REST"
        );
        for step in case["steps"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|s| s["method"].text() == "PUT")
        {
            let (kind, ..) = target(step["path"].text());
            let (status, violations) = put(
                &rules,
                step["path"].text(),
                &read(&dir.join(step["body"].text())),
            );
            *counts.entry(kind).or_default() += 1;
            let allowed = statuses(step);
            let (wanted, schema_first) = expected_violations(&dir, step, "violations", "message");
            // A valid body may be created or updated.
            let status_ok = allowed.contains(&status) || (status == 201 && allowed.contains(&200));
            let violations_ok = step["compare"].text() != "violations"
                || schema_first
                || sorted(violations.clone()) == sorted(wanted.clone());
            if !status_ok || !violations_ok {
                failures.push(format!(
                    "{id}: {status} {violations:#?}\n  instead of {allowed:?} {wanted:#?}"
                ));
            }
        }
    }
    for (kind, judged) in &counts {
        println!("validation-legacy {kind}: {judged} judged");
    }
    assert!(
        failures.is_empty(),
        "{} cases fail:\n{}",
        failures.len(),
        failures.join("\n")
    );
    for kind in [
        Kind::Mesh,
        Kind::Dataplane,
        Kind::MeshGateway,
        Kind::MeshGatewayRoute,
        Kind::ZoneIngress,
        Kind::ZoneEgress,
    ] {
        assert!(counts.contains_key(&kind), "no case of {kind} was judged");
    }
}

#[test]
#[ignore = "needs shared"]
fn label_validation() {
    let corpus = ikada_testkit::shared("conformance");
    let mut judged = 0;
    let mut failures = Vec::new();
    for (dir, case) in cases(&corpus.join("label-validation")) {
        let id = case["id"].text().to_owned();
        let mode = match case["mode"].text() {
            "global" => Mode::Global,
            "zone-federated" => Mode::Zone { federated: true },
            "zone" => Mode::Zone { federated: false },
            other => panic!("{id}: mode {other:?}"),
        };
        let rules = labels::Rules {
            mode,
            zone: case["zone"].text(),
            disable_origin_validation: false,
        };
        for step in case["steps"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|s| s["method"].text() == "PUT")
        {
            let (kind, mesh, _) = target(step["path"].text());
            let body: Value = serde_json::from_str(&read(&dir.join(step["body"].text()))).unwrap();
            let given: Labels = body
                .get("labels")
                .map(|l| serde_json::from_value(l.clone()).unwrap())
                .unwrap_or_default();
            let mut out = Violations::new();
            labels::validate(&rules, kind, &mesh, &given, &mut out);
            let (wanted, _) = expected_violations(&dir, step, "invalid_parameters", "reason");
            let wanted: Vec<Violation> = wanted
                .into_iter()
                .filter(|v| v.field.starts_with("labels["))
                .collect();
            assert!(
                !statuses(step).contains(&400) || !wanted.is_empty(),
                "{id}: refused for another reason than labels"
            );
            judged += 1;
            // The order counts: the answer lists them as they are found.
            if out.as_slice() != wanted {
                failures.push(format!(
                    "{id}: {:#?}\n  instead of {wanted:#?}",
                    out.as_slice()
                ));
            }
        }
    }
    println!("label-validation: {judged} judged");
    assert!(judged > 0);
    assert!(
        failures.is_empty(),
        "{} cases fail:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// What the typed reading of a status writes back; `None` for kinds whose status has no types.
fn status_through_types(kind: Kind, status: &Value) -> Option<Value> {
    fn through<T: serde::de::DeserializeOwned + serde::Serialize>(v: &Value) -> Option<Value> {
        Some(serde_json::to_value(T::deserialize(v).unwrap()).unwrap())
    }
    match kind {
        Kind::MeshExternalService => through::<MeshExternalServiceStatus>(status),
        Kind::MeshMultiZoneService => through::<MeshMultiZoneServiceStatus>(status),
        Kind::MeshIdentity => through::<MeshIdentityStatus>(status),
        Kind::MeshTrust => through::<MeshTrustStatus>(status),
        Kind::MeshOpenTelemetryBackend => through::<MeshOpenTelemetryBackendStatus>(status),
        Kind::Workload => through::<WorkloadStatus>(status),
        _ => None,
    }
}

/// What a stock Kuma prints is canonical: reading it changes nothing. Answers of the corpus and
/// recordings beside it.
#[test]
#[ignore = "needs shared"]
fn what_kuma_prints_is_canonical() {
    let corpus = ikada_testkit::shared("conformance");
    let mut texts: Vec<(PathBuf, String)> = files(&corpus, &[".json"])
        .into_iter()
        .filter(|p| {
            p.file_name()
                .is_some_and(|n| n.to_string_lossy().starts_with("expected"))
        })
        .map(|p| (p.clone(), read(&p)))
        .collect();
    let live = corpus.join("../live");
    if live.is_dir() {
        // The first line of a recording is the request.
        let recordings = files(&live, &[".txt"])
            .into_iter()
            .map(|p| (p.clone(), read(&p)));
        texts.extend(recordings.map(|(p, t)| {
            (
                p,
                t.split_once('\n')
                    .map_or(String::new(), |(_, body)| body.to_owned()),
            )
        }));
        texts.extend(
            files(&live, &[".json"])
                .into_iter()
                .map(|p| (p.clone(), read(&p))),
        );
    }
    let mut counts: BTreeMap<Kind, usize> = BTreeMap::new();
    for (path, text) in &texts {
        let Ok(document) = serde_json::from_str::<Value>(text) else {
            continue;
        };
        let mut found = Vec::new();
        resources(&document, &mut found);
        for (kind, resource) in found {
            // Recordings have the data of secrets masked. MeshServices that Kuma itself has just
            // made lack the defaults of the schema.
            let masked = matches!(kind, Kind::Secret | Kind::GlobalSecret)
                && path.extension().is_some_and(|e| e == "txt");
            let raw = kind == Kind::MeshService && resource["spec"].get("state").is_none();
            // What is stored as one ServiceInsight is shown as many.
            if masked || raw || kind == Kind::ServiceInsight {
                continue;
            }
            let part = spec_part(kind, resource);
            let mut spec = part.clone();
            spec.as_object_mut()
                .unwrap()
                .retain(|k, _| !META_KEYS.contains(&k.as_str()));
            let canonical = spec_of(kind)
                .canonical(part)
                .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            assert_eq!(canonical, spec, "{kind} in {}", path.display());
            if let Some(status) = resource.get("status") {
                assert_eq!(
                    status_through_types(kind, status)
                        .as_ref()
                        .unwrap_or(status),
                    status,
                    "{kind} in {}",
                    path.display()
                );
            }
            *counts.entry(kind).or_default() += 1;
        }
    }
    println!("canonical: {counts:?}");
    assert!(
        counts.get(&Kind::Dataplane).is_some_and(|n| *n > 0)
            && counts.get(&Kind::Mesh).is_some_and(|n| *n > 0)
    );
}

/// Every resource of an implemented kind that the corpus stores decodes, and its canonical form is
/// a fixed point.
#[test]
#[ignore = "needs shared"]
fn stored_resources_decode() {
    let corpus = ikada_testkit::shared("conformance");
    let mut counts: BTreeMap<Kind, usize> = BTreeMap::new();
    for path in files(&corpus, &["resources.yaml"]) {
        let documents = yaml::parse_documents(&read(&path))
            .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let documents = Value::Array(documents);
        let mut found = Vec::new();
        resources(&documents, &mut found);
        for (kind, resource) in found {
            let canonicalize = |v: &Value| {
                spec_of(kind)
                    .canonical(v)
                    .unwrap_or_else(|e| panic!("{}: {e}", path.display()))
            };
            let once = canonicalize(spec_part(kind, resource));
            assert_eq!(canonicalize(&once), once, "{kind} in {}", path.display());
            let stored = Resource::new(
                Key::new(kind, resource["mesh"].text(), resource["name"].text()),
                Json::from_value(&once),
            );
            let readable = match kind {
                Kind::Mesh => stored.view::<Mesh>().is_some(),
                Kind::Dataplane => stored.view::<Dataplane>().is_some(),
                Kind::MeshIdentity => stored.view::<MeshIdentity>().is_some(),
                Kind::MeshExternalService => stored.view::<MeshExternalService>().is_some(),
                Kind::MeshMultiZoneService => stored.view::<MeshMultiZoneService>().is_some(),
                Kind::MeshZoneAddress => stored.view::<MeshZoneAddress>().is_some(),
                _ => true,
            };
            assert!(readable, "no view of {kind} in {}: {once}", path.display());
            *counts.entry(kind).or_default() += 1;
        }
    }
    println!("stored: {counts:?}");
    assert!(counts.values().sum::<usize>() > 0);
}
