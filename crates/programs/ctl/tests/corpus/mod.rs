//! The corpus' `kumactl-get` and `kumactl-apply` cases.

use crate::support::{
    ApiServer, App, bundle, diff, ikadactl, mesh, read, serve, table, text, yaml,
};
use ikada_api::ApiOptions;
use ikada_model::{Kind, Resource};
use regex::Regex;
use serde_json::Value;
use std::{collections::BTreeSet, fs};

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

fn argv(case: &Value, server: &ApiServer) -> Vec<String> {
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
