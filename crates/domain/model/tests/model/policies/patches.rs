//! MeshProxyPatch.

use super::{check, stored};
use ikada_model::Kind;
use serde_json::{Value, json};

const AT: &str = "spec.default.appendModifications[0]";

fn modifications(all: Value) -> Value {
    json!({"default": {"appendModifications": all}})
}

#[track_caller]
fn refused(modification: Value, expected: &[&str]) {
    let expected: Vec<String> = expected.iter().map(|e| format!("{AT}{e}")).collect();
    check(
        Kind::MeshProxyPatch,
        modifications(json!([modification])),
        &expected.iter().map(String::as_str).collect::<Vec<_>>(),
    );
}

#[test]
fn modifications_are_one_by_one() {
    check(
        Kind::MeshProxyPatch,
        json!({}),
        &["spec.default.appendModifications: must not be empty"],
    );
    refused(
        json!({}),
        &[
            ": exactly one modification can be defined at a time. Currently, 0 modifications are \
             defined",
        ],
    );
}

#[test]
fn resources() {
    refused(
        json!({"listener": {"operation": "Add", "match": {}, "value": "name: a"}}),
        &[".listener.match: must not be defined"],
    );
    refused(
        json!({"listener": {"operation": "Remove", "match": {"tags": {"a": "b"}}}}),
        &[],
    );
    refused(
        json!({
            "virtualHost": {
                "operation": "Add",
                "match": {"routeConfigurationName": "r"},
                "value": "name: a",
            },
        }),
        &[
            ".virtualHost.value: native Envoy resource is not valid: invalid VirtualHost.Domains: \
             value must contain at least 1 item(s)",
        ],
    );
    // A patch need not be whole.
    refused(
        json!({"virtualHost": {"operation": "Patch", "match": {}, "value": "retryPolicy: {}"}}),
        &[],
    );
    refused(
        json!({"httpFilter": {"operation": "AddLast"}}),
        &[".httpFilter.value: must be defined"],
    );
    refused(
        json!({
            "networkFilter": {
                "operation": "AddAfter",
                "match": {"listenerName": "l"},
                "value": "name: a",
            },
        }),
        &[
            ".networkFilter.match.name: must be defined. You need to pick a filter after which \
             this one will be added",
        ],
    );
}

#[test]
fn json_patches() {
    let patches = json!([
        {"op": "remove", "path": "/"},
        {"op": "remove", "path": "/a", "value": null, "from": "/b"},
        {"op": "add", "path": "/a"},
        {"op": "copy", "path": "/a"},
        {"op": "replace", "path": "", "value": null},
        {"op": "move", "path": "/a", "from": "/b"},
    ]);
    let at = ".cluster.jsonPatches";
    refused(
        json!({"cluster": {"operation": "Patch", "jsonPatches": patches}}),
        &[
            &format!("{at}[0].path: root path cannot be removed"),
            &format!(
                r#"{at}[1].from: "from" is allowed only when "op" is one of ["move", "copy"]"#
            ),
            &format!(
                r#"{at}[1].value: "value" is allowed only when "op" is one of ["add", "replace"]"#
            ),
            &format!(
                r#"{at}[2].value: "value" must not be empty when "op" is one of ["add", "replace"]"#
            ),
            &format!(
                r#"{at}[3].from: "from" must not be empty when "op" is one of ["move", "copy"]"#
            ),
        ],
    );
    let patch = json!([{
        "cluster": {
            "operation": "Patch",
            "jsonPatches": [{"op": "add", "path": "/a", "value": {"b": [null, 1]}}],
        },
    }]);
    assert_eq!(
        stored(Kind::MeshProxyPatch, modifications(patch.clone())),
        modifications(patch)
    );
}
