//! Files in Kubernetes' form, for a zone outside Kubernetes and for one on it.

use crate::support::{ApiServer, App, ikadactl, mesh, serve, text, yaml};
use ikada_api::ApiOptions;
use ikada_k8s_resources::{Zone, read};
use serde_json::json;
use std::{fs, path::Path, sync::Arc};

const POLICY: &str = "apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: {name: web, namespace: shop, labels: {team: a}}
spec:
  to:
    - targetRef: {kind: Mesh}
      default: {idleTimeout: 7s}
";
const OTHERS: &str = "apiVersion: v1
kind: List
items:
  - {apiVersion: apps/v1, kind: Deployment, metadata: {name: web}}
  - {apiVersion: v1, kind: Secret, type: Opaque, metadata: {name: db}}
  - {apiVersion: v1, kind: Secret, type: system.kuma.io/secret, metadata: {name: key, namespace: \
                      kuma-system}, stringData: {value: hi}}
";

/// Whether the command succeeds with this file, and all that it prints.
async fn run(dir: &Path, server: &ApiServer, command: &str, file: &str) -> (bool, String) {
    fs::write(dir.join("f.yaml"), file).unwrap();
    let args: Vec<String> = command
        .split(' ')
        .chain(["--address", &server.url])
        .map(str::to_owned)
        .collect();
    let output = ikadactl(dir, &args).await;
    (
        output.status.success(),
        text(&output.stdout) + &text(&output.stderr),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_read_outside_kubernetes() {
    let dir = tempfile::tempdir().unwrap();
    let server = serve(App::new(ApiOptions::default())).await;
    server.app.store.preload(vec![mesh("default")]).await;
    let check = async |command: &str, file: &str, succeeds: bool, parts: &[&str]| {
        let (succeeded, printed) = run(dir.path(), &server, command, file).await;
        assert!(
            succeeded == succeeds && parts.iter().all(|part| printed.contains(part)),
            "{command}: {printed}"
        );
    };
    let all = format!(
        "{OTHERS}---\n{POLICY}---\n{}",
        POLICY.replace("shop", "kuma-system")
    );
    check(
        "validate -f f.yaml",
        &all,
        true,
        &["3 resources are valid", "Deployment \"web\", Secret \"db\""],
    )
    .await;
    check(
        "validate -f f.yaml",
        &POLICY.replace("7s", "-7s"),
        false,
        &["spec.to[0].default.idleTimeout", "line 7"],
    )
    .await;
    check(
        "validate -f f.yaml",
        &POLICY.replace("MeshTimeout", "MeshTimout"),
        false,
        &["there is no kind \"MeshTimout\""],
    )
    .await;
    for (file, mistake) in [
        (
            POLICY.replace("apiVersion", "version"),
            "apiVersion: must be defined",
        ),
        (
            POLICY.replace("kuma.io/", ""),
            "there is no kind \"MeshTimeout\" in \"v1alpha1\"",
        ),
        (
            POLICY.replace("kuma.io/v1", "kuam.io/v1"),
            "there is no kind \"MeshTimeout\" in \"kuam.io/v1alpha1\"",
        ),
        (
            POLICY.replace("labels", "lables"),
            "metadata.lables: unknown field",
        ),
        (
            format!("{POLICY}mesh: other\n"),
            "names its mesh in the label",
        ),
        (
            POLICY
                .replace("MeshTimeout", "Timeout")
                .replace("team", "kuma.io/mesh"),
            "names its mesh in this field",
        ),
        (
            "{apiVersion: kuma.io/v1alpha1, kind: Mesh, metadata: {name: default}, mtls: {}}"
                .to_owned(),
            "mtls: unknown field",
        ),
        (
            OTHERS.replace("value: hi", "key: hi"),
            "data.value: cannot be empty",
        ),
    ] {
        check("validate -f f.yaml", &file, false, &[mistake]).await;
    }
    check(
        "apply -f f.yaml",
        &all,
        true,
        &[
            "name=\"key\" Created",
            "name=\"web.shop\" Created",
            "name=\"web\" Created",
        ],
    )
    .await;
    check(
        "get meshtimeout web.shop -o yaml",
        "",
        true,
        &["policy-role: consumer", "namespace: shop", "env: universal"],
    )
    .await;
    check("diff -f f.yaml", &all, true, &["Nothing would change"]).await;
    check(
        "apply -f f.yaml --prune team=a",
        "{apiVersion: v1, kind: Service}",
        false,
        &["no resource of a mesh"],
    )
    .await;

    let everything = "{match: {kuma.io/service: '*'}}";
    let legacy = format!(
        "{{apiVersion: kuma.io/v1alpha1, kind: TrafficPermission, mesh: default, metadata: \
         {{name: all}}, spec: {{sources: [{everything}], destinations: [{everything}]}}}}"
    );
    check(
        "convert -f f.yaml",
        &legacy,
        true,
        &[
            "kind: MeshTrafficPermission",
            "namespace: kuma-system",
            "Nothing was compared",
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_kubernetes_owns_is_compared_but_not_written() {
    let options = ApiOptions {
        config: Arc::new(json!({"environment": "kubernetes"})),
        ..ApiOptions::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let server = serve(App::new(options)).await;
    server
        .app
        .store
        .preload(vec![
            mesh("default"),
            read(&Zone::default(), &yaml(POLICY)[0]).unwrap().resource(),
        ])
        .await;
    let check = async |command: &str, file: &str, succeeds: bool, parts: &[&str]| {
        let (succeeded, printed) = run(dir.path(), &server, command, file).await;
        assert!(
            succeeded == succeeds && parts.iter().all(|part| printed.contains(part)),
            "{command}: {printed}"
        );
    };
    let changed = POLICY.replace("7s", "8s");
    let refusal = "Kubernetes owns this resource";
    check("diff -f f.yaml", POLICY, true, &["Nothing would change"]).await;
    check(
        "diff -f f.yaml",
        &changed,
        true,
        &["would be updated", "idleTimeout: 8s", refusal],
    )
    .await;
    for command in [
        "apply -f f.yaml",
        "apply -f f.yaml --atomic",
        "apply -f f.yaml --atomic --dry-run",
        "delete meshtimeout web.shop",
    ] {
        check(command, &changed, false, &[refusal]).await;
    }
    check(
        "apply -f f.yaml",
        &POLICY.replace("shop", "kuma-system"),
        true,
        &["name=\"web.kuma-system\" Created"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kind_or_a_field_name_cannot_begin_a_line() {
    let dir = tempfile::tempdir().unwrap();
    let server = serve(App::new(ApiOptions::default())).await;
    server.app.store.preload(vec![mesh("default")]).await;
    let name = r#""a\nforged""#;
    for file in [
        format!("{POLICY}---\napiVersion: apps/v1\nkind: {name}\nmetadata: {{name: a}}\n"),
        POLICY.replace("MeshTimeout", name),
        POLICY.replace("labels", name),
        format!("{POLICY}{name}: 1\n"),
        format!("{POLICY}  {name}: 1\n"),
    ] {
        let (_, output) = run(dir.path(), &server, "apply -f f.yaml", &file).await;
        assert!(output.contains(r"\nforged"), "{file}: {output}");
        assert!(!output.contains("\nforged"), "{file}: {output}");
    }
}
