//! `ikadactl` as a process against the real API over a store in memory: the corpus' `kumactl-get`
//! and `kumactl-apply` cases, and a tour through the other commands.

mod conversion;
mod kubernetes;
mod plain_text;
mod support;
mod upgrade;

use ikada_api::ApiOptions;
use ikada_model::{Kind, Resource, rest};
use regex::Regex;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Output},
    sync::Arc,
};
use support::{App, bundle, diff, read, yaml};

/// An API on a port of its own.
struct Server {
    app: Arc<App>,
    url: String,
}

async fn serve(app: App) -> Server {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = app.router.clone();
    tokio::spawn(async move {
        axum::serve(
            listener,
            router.into_make_service_with_connect_info::<SocketAddr>(),
        )
        .await
    });
    Server {
        app: Arc::new(app),
        url,
    }
}

/// Runs the program away from the test's threads, which serve its requests.
async fn ikadactl(dir: &Path, args: &[String]) -> Output {
    let dir = dir.to_owned();
    let args = args.to_vec();
    let run = move || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ikadactl"));
        command
            .args(args)
            .current_dir(dir)
            .env_clear()
            .env("HOME", "/nonexistent")
            .output()
            .unwrap()
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn mesh(name: &str) -> Resource {
    rest::from_value_verbatim(
        &json!({"type": "Mesh", "name": name, "skipCreatingInitialPolicies": ["*"]}),
    )
    .unwrap()
}

/// kumactl's own test data lack the meshes that REST asks for.
fn with_meshes(mut resources: Vec<Resource>, argv: &[String]) -> Vec<Resource> {
    let have: BTreeSet<String> = resources
        .iter()
        .filter(|r| r.key.kind == Kind::Mesh)
        .map(|r| r.key.name.to_string())
        .collect();
    let mut want: BTreeSet<String> = resources
        .iter()
        .map(|r| r.key.mesh.to_string())
        .filter(|m| !m.is_empty())
        .collect();
    want.insert("default".to_owned());
    if !matches!(argv.get(1).map(String::as_str), Some("mesh" | "meshes")) {
        resources.extend(want.difference(&have).map(|m| mesh(m)));
    }
    resources
}

/// Lines with single spaces and without ages; rows of lists in one order.
fn table(text: &str, list: bool) -> Vec<String> {
    let spaces = Regex::new(r"\s+").unwrap();
    let ages = Regex::new(r"\b(never|\d+[smhdy])\b").unwrap();
    let mut lines: Vec<String> = text
        .trim()
        .lines()
        .map(|l| {
            spaces
                .replace_all(&ages.replace_all(l, "AGE"), " ")
                .trim()
                .to_owned()
        })
        .collect();
    if list && lines.len() > 1 {
        lines[1..].sort();
    }
    lines
}

/// Times blanked, KRIs left out, items in one order.
fn value(text: &str, is_json: bool, list: bool) -> Value {
    let times = Regex::new(r#""?\d{4}-\d{2}-\d{2}T[^"\s]+"?"#).unwrap();
    let text = times.replace_all(text, "\"0001-01-01T00:00:00Z\"");
    let mut value = if is_json {
        serde_json::from_str(&text).unwrap()
    } else {
        yaml(&text).remove(0)
    };
    fn drop_kris(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.remove("kri");
                fields.values_mut().for_each(drop_kris);
            }
            Value::Array(items) => items.iter_mut().for_each(drop_kris),
            _ => {}
        }
    }
    drop_kris(&mut value);
    if let (true, Some(items)) = (list, value.get_mut("items").and_then(Value::as_array_mut)) {
        items.sort_by_key(|i| {
            (
                i["mesh"].as_str().map(str::to_owned),
                i["name"].as_str().map(str::to_owned),
            )
        });
    }
    value
}

/// The recorded stores have every `version` blanked, and no tag `kuma.io/zone`, which a control
/// plane adds.
fn blank_versions(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.remove("kuma.io/zone");
    }
    match value {
        Value::Object(fields) => fields.iter_mut().for_each(|(k, v)| {
            if k == "version" {
                *v = Value::Null
            } else {
                blank_versions(v)
            }
        }),
        Value::Array(items) => items.iter_mut().for_each(blank_versions),
        _ => {}
    }
}

fn cases(suite: &str) -> Vec<(String, std::path::PathBuf, Value)> {
    let corpus = ikada_testkit::shared("conformance");
    let mut all: Vec<_> = fs::read_dir(corpus.join(suite))
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    all.sort();
    all.into_iter()
        .map(|dir| {
            let case = yaml(&read(&dir.join("case.yaml"))).remove(0);
            (
                dir.file_name().unwrap().to_str().unwrap().to_owned(),
                dir,
                case,
            )
        })
        .collect()
}

fn argv(case: &Value, server: &Server) -> Vec<String> {
    let given = case["argv"]
        .as_array()
        .unwrap()
        .iter()
        .map(|a| a.as_str().unwrap().to_owned());
    given
        .chain(["--address".to_owned(), server.url.clone()])
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs shared"]
async fn corpus_get() {
    let mut passed = 0;
    let mut unsupported = 0;
    let mut failed = Vec::new();
    for (name, dir, case) in cases("kumactl-get") {
        let server = serve(App::new(ApiOptions::default())).await;
        let args = argv(&case, &server);
        let resources = bundle(&read(&dir.join(case["resources"].as_str().unwrap())));
        server
            .app
            .store
            .preload(with_meshes(resources, &args))
            .await;
        let output = ikadactl(&dir, &args).await;
        let stderr = text(&output.stderr);
        if stderr.contains("not supported by this version") {
            unsupported += 1;
            continue;
        }
        let expect = case["expect"].as_str().unwrap();
        let want = read(&dir.join(expect));
        let have = text(&output.stdout);
        let list = name.starts_with("list-");
        let difference = if !output.status.success() {
            Some(stderr)
        } else if expect.ends_with(".txt") {
            let want = table(&want, list);
            let have = table(&have, list);
            (want != have).then(|| format!("want {want:#?} got {have:#?}"))
        } else {
            let json = expect.ends_with(".json");
            diff(&value(&want, json, list), &value(&have, json, list), "")
        };
        match difference {
            None => passed += 1,
            Some(d) => failed.push(format!("{name}: {d}")),
        }
    }
    println!(
        "kumactl-get: {passed} passed, {} failed, {unsupported} of kinds that are not implemented",
        failed.len()
    );
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs shared"]
async fn corpus_apply() {
    let place = Regex::new(r" \(input\.txt, line (\d+)\)$").unwrap();
    for (name, dir, case) in cases("kumactl-apply") {
        let server = serve(App::new(ApiOptions::default())).await;
        server.app.store.preload(vec![mesh("default")]).await;
        let output = ikadactl(&dir, &argv(&case, &server)).await;
        assert_eq!(
            i64::from(output.status.code().unwrap()),
            case["exit"].as_i64().unwrap(),
            "{name}: {}",
            text(&output.stderr)
        );
        if let Some(expect) = case["expect"].as_str() {
            assert_eq!(
                text(&output.stdout).trim(),
                read(&dir.join(expect)).trim(),
                "{name}"
            );
        }
        if let Some(expect) = case["expect_stderr"].as_str() {
            // The YAML parser words its errors in its own way, and each line ends with the place in
            // the file; everything before is the contract.
            let lines = |t: &str| {
                t.lines()
                    .map(|l| {
                        place
                            .replace(l, "")
                            .split("YAML to JSON: ")
                            .next()
                            .unwrap()
                            .to_owned()
                    })
                    .collect::<Vec<_>>()
            };
            let stderr = text(&output.stderr);
            assert_eq!(lines(&stderr), lines(&read(&dir.join(expect))), "{name}");
            let places: Vec<_> = stderr
                .lines()
                .filter_map(|l| Some(place.captures(l)?[1].to_owned()))
                .collect();
            assert_eq!(places, ["4", "9"], "{stderr}");
        }
        let Some(stored) = case["expect_store"].as_str() else {
            continue;
        };
        for want in yaml(&read(&dir.join(stored))) {
            let kind = Kind::by_name(want["type"].as_str().unwrap()).unwrap();
            let read = ikadactl(
                &dir,
                &[
                    "get",
                    kind.descriptor().singular,
                    want["name"].as_str().unwrap(),
                    "-ojson",
                    "--address",
                    &server.url,
                ]
                .map(str::to_owned),
            )
            .await;
            let mut have: Value = serde_json::from_slice(&read.stdout)
                .unwrap_or_else(|e| panic!("{name}: {e}: {}", text(&read.stderr)));
            let mut want = want;
            for side in [&mut have, &mut want] {
                blank_versions(side);
                for computed in ["labels", "kri", "creationTime", "modificationTime"] {
                    side.as_object_mut().unwrap().remove(computed);
                }
            }
            assert_eq!(diff(&want, &have, ""), None, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tour() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let url = server.url.clone();
    let config = dir.path().join("deep/config").display().to_string();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .map(str::to_owned)
            .chain(["--config-file".to_owned(), config.clone()])
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        (
            output.status.success(),
            text(&output.stdout),
            text(&output.stderr),
        )
    };

    // Configuration: the added control plane is the current one from then on.
    let (ok, out, err) = run(&format!(
        "config control-planes add --name test --address {url}"
    ))
    .await;
    assert!(ok, "{err}");
    assert_eq!(
        out,
        "added Control Plane \"test\"\nswitched active Control Plane to \"test\"\n"
    );
    assert_eq!(
        fs::metadata(&config)
            .map(|m| std::os::unix::fs::PermissionsExt::mode(&m.permissions()) & 0o777)
            .unwrap(),
        0o600
    );
    let (ok, _, err) = run(&format!(
        "config control-planes add --name test --address {url}"
    ))
    .await;
    assert!(!ok && err.contains("already exists"), "{err}");
    let (_, out, _) = run("config control-planes list").await;
    assert_eq!(
        table(&out, false),
        [
            "ACTIVE NAME ADDRESS",
            "local http://localhost:5681",
            &format!("* test {url}")
        ]
    );
    assert!(run("config view").await.1.contains("currentContext: test"));
    assert!(run("version").await.1.contains("Server: Kuma 2.14.3"));

    // Apply with variables, twice; then read, list in pages of a thousand, and delete.
    let many: String = (0..1100)
        .map(|i| {
            format!("---\ntype: Secret\nname: many-{i:04}\nmesh: default\ndata: {{{{ data }}}}\n")
        })
        .collect();
    fs::write(dir.path().join("many.yaml"), many).unwrap();
    let (ok, out, err) = run("apply -f many.yaml -v data=dGVzdA==").await;
    assert!(
        ok && out.lines().count() == 1100 && out.lines().all(|l| l.ends_with("Created")),
        "{err}"
    );
    let (_, out, _) = run("get secrets -o json").await;
    let list: Value = serde_json::from_str(&out).unwrap();
    let total = list["total"].as_u64().unwrap();
    assert!(
        total >= 1100
            && list["items"].as_array().unwrap().len() as u64 == total
            && list["next"].is_null()
    );
    let (_, out, _) = run("get secrets --size 2 --offset 5").await;
    assert!(
        out.ends_with("\n\nRerun command with --offset=7 argument to retrieve more resources\n"),
        "{out}"
    );
    fs::write(
        dir.path().join("one.yaml"),
        "type: MeshTimeout\nname: t\nspec:\n  to:\n  - targetRef: {kind: Mesh}\n    default: \
         {idleTimeout: 1h}\n",
    )
    .unwrap();
    assert_eq!(
        run("apply -f one.yaml").await.1,
        "resource type=\"MeshTimeout\" mesh=\"default\" name=\"t\" Created\n"
    );
    assert_eq!(
        run("apply -f one.yaml").await.1,
        "resource type=\"MeshTimeout\" mesh=\"default\" name=\"t\" Updated\n"
    );
    // What get prints can be applied, one or all.
    for format in ["yaml", "json"] {
        for what in ["meshtimeouts", "meshtimeout t"] {
            fs::write(
                dir.path().join("saved"),
                run(&format!("get {what} -o {format}")).await.1,
            )
            .unwrap();
            let (ok, out, err) = run("apply -f saved").await;
            assert!(
                ok && out.contains("name=\"t\" Updated"),
                "{what} {format}: {out}{err}"
            );
        }
    }
    assert!(
        run("apply -f one.yaml --dry-run")
            .await
            .1
            .starts_with("mesh: default\nname: t\ntype: MeshTimeout\nspec:\n")
    );
    assert!(
        run("get meshtimeout t -o yaml")
            .await
            .1
            .contains("idleTimeout: 1h")
    );
    assert_eq!(
        run("delete meshtimeout t").await.1,
        "deleted MeshTimeout \"t\"\n"
    );
    let (ok, _, err) = run("delete meshtimeout t").await;
    assert!(
        !ok && err == "Error: there is no MeshTimeout with name \"t\"\n",
        "{err}"
    );
    let (ok, _, err) = run("get meshtimeout t").await;
    assert!(
        !ok && err == "Error: No resources found in default mesh\n",
        "{err}"
    );
    let (ok, _, err) = run("apply -f one.yaml -m nowhere").await;
    assert!(
        !ok && err.contains("failed server side: ") && err.contains("Not found"),
        "{err}"
    );
    // Files whose names begin with a dot count; who has half of a directory applied is told which
    // half.
    let timeout = |name: &str, mesh: &str| {
        format!(
            "type: MeshTimeout\nname: {name}\nmesh: {mesh}\nspec: {{to: [{{targetRef: {{kind: \
             Mesh}}, default: {{idleTimeout: 1h}}}}]}}\n"
        )
    };
    fs::create_dir(dir.path().join("policies")).unwrap();
    for (file, bytes) in [
        ("._a.yaml", vec![0, 5, 22, 7]),
        (".first.yaml", timeout("first", "default").into()),
        ("second.yaml", timeout("second", "nowhere").into()),
    ] {
        fs::write(dir.path().join("policies").join(file), bytes).unwrap();
    }
    let (ok, out, err) = run("apply -f policies").await;
    assert!(
        !ok && out == "resource type=\"MeshTimeout\" mesh=\"default\" name=\"first\" Created\n",
        "{out}{err}"
    );
    assert!(
        err.contains("._a.yaml is skipped")
            && err.contains(
                "1 of 2 resources have been applied: MeshTimeout \"first\" in mesh \"default\". "
            ),
        "{err}"
    );

    // Tokens that the API itself believes.
    let (ok, out, err) =
        run("generate dataplane-token --name web-1 --tag kuma.io/service=a,b --valid-for 1h").await;
    assert!(
        ok && out.split('.').count() == 3 && !out.ends_with('\n'),
        "{err}"
    );
    let (ok, out, err) = run("generate user-token --name jane --group team --valid-for 1h").await;
    assert!(ok, "{err}");
    assert!(run(&format!("get meshes --token {out}")).await.0);
    let (ok, _, err) = run("get meshes --token a.b.c --address http://127.0.0.1:1").await;
    assert!(
        !ok && err.starts_with("Error: cannot reach the control plane at http://127.0.0.1:1: "),
        "{err}"
    );
    let (ok, _, err) = run(&format!("get mesh default --address {url}/nothing/here")).await;
    assert!(!ok && err.contains("404: Page Not Found"), "{err}");
    let tls = url.replace("http://", "https://");
    let (ok, _, err) = run(&format!("get meshes --address {tls}")).await;
    assert!(!ok && err.contains("use http://"), "{err}");
    let (_, pem, _) = run("generate signing-key --format pem").await;
    assert!(pem.starts_with("-----BEGIN RSA PRIVATE KEY-----"));
    fs::write(dir.path().join("key.pem"), pem).unwrap();
    let (ok, out, err) =
        run("generate zone-token --zone east --valid-for 1h --signing-key-path key.pem --kid 7")
            .await;
    assert!(ok && out.split('.').count() == 3, "{err}");
    let (ok, _, err) = run("get nonsense").await;
    assert!(
        !ok && err.starts_with("Error: there is no resource type \"nonsense\""),
        "{err}"
    );
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            run(&format!("completion {shell}"))
                .await
                .1
                .contains("ikadactl")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_that_does_nothing_says_so() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout) + &text(&output.stderr)
    };
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]);
    let policy = |name: &str, on: &str| {
        json!({
            "type": "MeshTimeout",
            "name": name,
            "spec": {"targetRef": {"kind": "Dataplane", "name": on}, "to": to},
        })
    };
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
    });
    let all = json!([
        policy("first", "web"),
        policy("second", "web"),
        policy("typo", "wbe"),
        {"type": "Dataplane", "name": "web", "networking": networking},
    ]);
    fs::write(dir.path().join("all.json"), all.to_string()).unwrap();
    let lost =
        "MeshTimeout \"second\" has no effect now: each of its fields is overridden by first";
    let applied = run("apply -f all.json").await;
    assert!(
        applied.contains(lost)
            && applied.contains("\"typo\" has no effect now: its targetRef selects no proxy"),
        "{applied}"
    );
    assert_eq!(applied.matches("has no effect").count(), 2, "{applied}");
    assert!(
        applied.contains("MeshTimeout \"typo\": spec.targetRef: Dataplane \"wbe\" does not exist"),
        "{applied}"
    );
    assert_eq!(
        applied.matches("does not exist").count(),
        1,
        "the Dataplane web comes later in the same file: {applied}"
    );
    assert!(run("inspect meshtimeout second").await.contains(lost));
    let listed = run("inspect idle-policies").await;
    assert!(
        listed.contains("second") && listed.contains("typo"),
        "{listed}"
    );
    run("delete meshtimeout first").await;
    assert!(!run("inspect idle-policies").await.contains("second"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_limit_that_is_shown_on_an_outbound_says_where_it_acts() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        assert!(output.status.success(), "{output:?}");
        (text(&output.stdout), text(&output.stderr))
    };
    let service = |name: &str| json!({"kuma.io/service": name});
    let dataplane = |name: &str, outbound: Value| {
        let networking = json!({
            "address": "10.0.0.1",
            "inbound": [{"port": 80, "tags": service(name)}],
            "outbound": outbound,
        });
        json!({"type": "Dataplane", "name": name, "networking": networking})
    };
    let limit = json!({
        "type": "RateLimit",
        "name": "slow",
        "sources": [{"match": service("*")}],
        "destinations": [{"match": service("db")}],
        "conf": {"http": {"requests": 1, "interval": "1s"}},
    });
    let all = json!([
        limit,
        dataplane("web", json!([{"port": 81, "tags": service("db")}])),
        dataplane("db", json!([]))
    ]);
    fs::write(dir.path().join("all.json"), all.to_string()).unwrap();
    assert_eq!(
        run("apply -f all.json")
            .await
            .1
            .matches("no proxy has")
            .count(),
        0,
        "db comes later in the same file"
    );
    for (name, is_warned) in [("web", true), ("db", false)] {
        let (shown, warnings) = run(&format!("inspect dataplane {name}")).await;
        assert!(shown.contains("slow"), "{name}: {shown}");
        assert_eq!(
            warnings.contains("acts on the inbounds of the destination"),
            is_warned,
            "{name}: {warnings}"
        );
    }
}

/// What kumactl says and does of a kind follows from the registry, so it is tried for all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn every_kind_has_every_command() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let run = async |line: String| {
        let args: Vec<String> = line
            .split(' ')
            .map(str::to_owned)
            .chain(["--address".to_owned(), server.url.clone()])
            .collect();
        let output = ikadactl(Path::new("/"), &args).await;
        (
            output.status.success(),
            text(&output.stdout),
            text(&output.stderr),
        )
    };
    for kind in Kind::all().filter(|k| !k.descriptor().path.is_empty()) {
        let d = kind.descriptor();
        let args: Vec<&str> = [d.singular, d.plural]
            .into_iter()
            .chain(d.aliases.iter().copied())
            .filter(|a| !a.is_empty())
            .collect();
        let header = match kind {
            Kind::Mesh => "NAME mTLS LOCALITY ZONEEGRESS AGE",
            Kind::Dataplane | Kind::ExternalService => "MESH NAME TAGS ADDRESS AGE",
            k if k.is_mesh_scoped() => "MESH NAME AGE",
            _ => "NAME AGE",
        };
        for arg in args.iter().copied().chain([d.path, d.name]) {
            let (ok, out, err) = run(format!("get {arg}")).await;
            assert!(ok, "get {arg}: {err}");
            assert!(table(&out, false)[0].starts_with(header), "{arg}: {out}");
        }
        let Some(singular) = args.first() else {
            continue;
        };
        let (ok, _, err) = run(format!("get {singular} nothing")).await;
        let place = if kind.is_mesh_scoped() {
            " in default mesh"
        } else {
            ""
        };
        assert!(
            !ok && err == format!("Error: No resources found{place}\n"),
            "{kind}: {err}"
        );
        let (ok, _, err) = run(format!("delete {singular} nothing")).await;
        assert!(
            !ok && err == format!("Error: there is no {kind} with name \"nothing\"\n"),
            "{kind}: {err}"
        );
        if d.is_inspectable() && d.policy.is_some() {
            let (ok, out, err) = run(format!("inspect {singular} nothing")).await;
            // As in kumactl, the gateways of a MeshGatewayRoute have no heading.
            let heading = if kind == Kind::MeshGatewayRoute {
                ""
            } else {
                "Affected data plane proxies:\n\n"
            };
            assert!(ok && out == heading, "{kind}: {out}{err}");
        }
    }
    for (what, first) in [
        ("meshes", "MESH DATAPLANES TRAFFIC PERMISSIONS"),
        ("services", "SERVICE STATUS DATAPLANES"),
        ("zones", "NAME STATUS LAST CONNECTED AGO"),
        ("zoneingresses", "NAME STATUS LAST CONNECTED AGO"),
        ("zoneegresses", "NAME STATUS LAST CONNECTED AGO"),
        ("dataplanes", "MESH NAME TAGS STATUS"),
    ] {
        let (ok, out, err) = run(format!("inspect {what}")).await;
        assert!(
            ok && table(&out, false)[0].starts_with(first),
            "{what}: {out}{err}"
        );
    }
}

#[test]
fn a_full_standard_error_changes_neither_the_output_nor_the_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    // The first gives a warning, the second an error.
    for (resource, code, output) in [
        ("{type: Mesh, name: a, remarks: b}", 0, "type: Mesh"),
        ("{type: Nothing}", 1, ""),
    ] {
        std::fs::write(dir.path().join("r.yaml"), resource).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_ikadactl"));
        command
            .args(["--no-config", "apply", "--dry-run", "-f", "r.yaml"])
            .current_dir(dir.path());
        let result = command
            .stderr(
                std::fs::File::options()
                    .write(true)
                    .open("/dev/full")
                    .unwrap(),
            )
            .output()
            .unwrap();
        assert!(
            result.status.code() == Some(code) && text(&result.stdout).contains(output),
            "{result:?}"
        );
    }
}

#[test]
fn a_usage_error_has_an_exit_code_that_no_result_has() {
    let wrong = [
        "why a b --methd POST",
        "--adress x why a b",
        "wyh a b",
        "diff --exit-code",
        "check --ignore nothing",
        "auth can-i --nothing",
    ];
    for (line, code) in wrong
        .map(|line| (line, 64))
        .into_iter()
        .chain([("why --help", 0), ("get --nothing", 2)])
    {
        let result = Command::new(env!("CARGO_BIN_EXE_ikadactl"))
            .arg("--no-config")
            .args(line.split(' '))
            .output()
            .unwrap();
        assert_eq!(result.status.code(), Some(code), "{line}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_habits_of_kubectl_work_and_mistakes_get_suggestions() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let check = async |line: &str, succeeds: bool, wanted: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        let said = text(&[output.stdout.clone(), output.stderr].concat())
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(
            output.status.success() == succeeds && said.contains(wanted),
            "{line}: {said}"
        );
        text(&output.stdout)
    };
    let write = |name: &str, content: &str| fs::write(dir.path().join(name), content).unwrap();
    let timeout = "{type: MeshTimeout, mesh: shop, name: payments, labels: {team: a}, spec: {to: \
                   [{targetRef: {kind: MeshService, name: web}, default: {http: {requestTimeout: \
                   1s}}}]}}";
    write("mesh.yaml", "{type: Mesh, name: shop}");
    write("t.yaml", timeout);
    write("empty.yaml", "");
    write(
        "bad.yaml",
        &timeout.replace("requestTimeout", "requestTimout"),
    );
    write(
        "two.yaml",
        &format!("{timeout}\n---\n{}", timeout.replace("payments", "other")),
    );
    for (line, succeeds, wanted) in [
        ("apply -f mesh.yaml -f t.yaml", true, "Created"),
        (
            "get mt/payments -m shop",
            true,
            "AGE TARGET TO shop payments",
        ),
        ("get mt -A -l team=a -o wide --show-labels", true, "team=a"),
        ("describe mt payments -m shop", true, "requestTimeout: 1s"),
        ("get meshtimouts", false, "did you mean meshtimeouts?"),
        ("get mt paymnts -m shop", false, "did you mean payments?"),
        ("get mt -m defualt", false, "did you mean default?"),
        ("history -m defualt", false, "did you mean default?"),
        ("inspect dataplanes -m shpo", false, "did you mean shop?"),
        ("apply -f bad.yaml", false, "\"requestTimeout\" is known"),
        (
            "delete -f two.yaml",
            false,
            "no MeshTimeout with name \"other\"",
        ),
        (
            "delete mt/payments -m shop --dry-run",
            true,
            "Nothing was written",
        ),
        ("delete -f two.yaml --ignore-not-found", true, "Deleted"),
        ("get mt/payments -m shop", false, "No resources found"),
        ("delete mt/payments -m shop --ignore-not-found", true, ""),
        (
            "delete mt/payments -m shpo --ignore-not-found",
            false,
            "did you mean shop?",
        ),
        (
            "delete -f empty.yaml",
            false,
            "there are no resources in empty.yaml",
        ),
    ] {
        check(line, succeeds, wanted).await;
    }
    assert!(
        check("get meshes --no-headers", true, "shop")
            .await
            .starts_with("default ")
    );

    for name in ["jane", "joe"] {
        write(
            name,
            &check(
                &format!("generate user-token --name {name} --group a --valid-for 1h"),
                true,
                "eyJ",
            )
            .await,
        );
        check(&format!("get meshes --token-file {name}"), true, "shop").await;
        check(&format!("token revoke -f {name}"), true, "added the id").await;
    }
    check(
        "get meshes --token-file jane",
        false,
        "Invalid authentication data",
    )
    .await;
    check("token revoke -f jane", true, "already").await;
    check("token revoke -f t.yaml", false, "one complete token").await;
    assert_eq!(
        check("token list", true, "user")
            .await
            .matches("revoked")
            .count(),
        2
    );
    check(
        "token revoke 0e120ec9-6b42-495d-9758-07b59fe86fbz --kind user",
        false,
        "is not the id of a token",
    )
    .await;
    check(
        "token revoke 0e120ec9-6b42-495d-9758-07b59fe86fb9 --kind user",
        true,
        "unknown whether one has this id",
    )
    .await;
    // A repeated teardown finds neither the policy nor its mesh.
    check("delete mesh shop", true, "deleted").await;
    check(
        "delete -f mesh.yaml -f t.yaml --ignore-not-found",
        true,
        "Nothing had to change",
    )
    .await;
}
