//! The CRDs are current, and accept what Kuma's accept.

use crate::crds;
use ikada_model::yaml;
use serde_json::Value;
use std::fs;

#[test]
fn the_chart_has_the_current_crds() {
    let path = "deploy/helm/ikada/crds/crds.yaml";
    let is_current = fs::read_to_string(ikada_testkit::workspace().join(path))
        .is_ok_and(|text| text == crds::yaml());
    assert!(is_current, "run `ikadactl install crds > {path}`");
}

#[test]
fn kubectl_can_apply_each_crd() {
    // kubectl keeps a copy of the object in an annotation, and annotations may have 256 KiB.
    assert!(
        crds::all()
            .iter()
            .all(|crd| crd.to_string().len() < 128 << 10)
    );
}

#[test]
fn no_crd_has_an_empty_value_that_the_api_server_would_drop() {
    let text = crds::yaml();
    for empty in [":{}", ":[]", ":null", r#""description":"""#] {
        let found = text.matches(empty).count();
        let kept = text.matches(&format!(r#""status"{empty}"#)).count()
            + text.matches(&format!(r#""default"{empty}"#)).count();
        assert_eq!(found, kept, "{empty}");
    }
}

/// The fields of Kuma's schema that ours would drop or reject.
fn lacks(kuma: &Value, ours: &Value, path: &str, found: &mut Vec<String>) {
    if ours["x-kubernetes-preserve-unknown-fields"] == true && ours.get("properties").is_none() {
        return;
    }
    let has = |schema: &Value, list: &str, item: &Value| {
        schema[list]
            .as_array()
            .is_some_and(|all| all.contains(item))
    };
    let is_other_type = kuma.get("type").is_some()
        && kuma["type"] != ours["type"]
        && ours["x-kubernetes-int-or-string"] != true;
    let requires_more = ours["required"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|name| !has(kuma, "required", name));
    let allows_less = ours.get("enum").is_some()
        && kuma["enum"]
            .as_array()
            .is_none_or(|all| all.iter().any(|value| !has(ours, "enum", value)));
    // Where ours has no default, the control plane applies it.
    let has_other_default = ours
        .get("default")
        .is_some_and(|default| *default != kuma["default"]);
    if ours.is_null() || is_other_type || requires_more || allows_less || has_other_default {
        return found.push(path.to_owned());
    }
    for (name, field) in kuma["properties"].as_object().into_iter().flatten() {
        lacks(
            field,
            &ours["properties"][name],
            &format!("{path}.{name}"),
            found,
        );
    }
    for inner in ["items", "additionalProperties"]
        .into_iter()
        .filter(|inner| kuma[inner].is_object())
    {
        lacks(&kuma[inner], &ours[inner], path, found);
    }
}

#[test]
#[ignore = "needs shared"]
fn the_crds_replace_those_of_kuma() {
    let text =
        fs::read_to_string(ikada_testkit::shared("recorded").join("kubernetes/crds.yaml")).unwrap();
    let recorded = yaml::documents(&text);
    let all = crds::all();
    let mut found = Vec::new();
    assert_eq!(recorded.len(), 54);
    for kuma in recorded.iter().map(|document| document.parse().unwrap()) {
        let name = kuma["metadata"]["name"].as_str().unwrap();
        let ours = all
            .iter()
            .find(|crd| crd["metadata"]["name"] == name)
            .unwrap_or_else(|| panic!("{name} is missing"));
        for path in [
            "/spec/group",
            "/spec/names",
            "/spec/scope",
            "/spec/versions/0/name",
            "/spec/versions/0/subresources/status",
        ] {
            assert_eq!(ours.pointer(path), kuma.pointer(path), "{name}{path}");
        }
        let [kuma, ours] =
            [&kuma, ours].map(|crd| &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]);
        lacks(kuma, ours, name, &mut found);
    }
    assert_eq!(found, Vec::<String>::new());
}
