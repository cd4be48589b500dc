//! Profiles, metrics and the way of changes, of a real process.

use ikada_harness::{Node, program, wait_until, workspace};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

async fn get(cp: &Node, path: &str) -> (u16, Vec<u8>) {
    let response = reqwest::get(format!("http://127.0.0.1:{}{path}", cp.ports.diagnostics))
        .await
        .unwrap();
    (
        response.status().as_u16(),
        response.bytes().await.unwrap().to_vec(),
    )
}

/// As a reader that does not share a line with the writer has it.
fn read(path: &Path) -> Value {
    let out = Command::new("python3")
        .arg(workspace().join("tests/system/harness/pprof.py"))
        .arg(path)
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );
    serde_json::from_slice(&out.stdout).unwrap()
}

fn functions(profile: &Value) -> Vec<&str> {
    profile["samples"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|s| s["stack"].as_array().unwrap())
        .filter_map(Value::as_str)
        .collect()
}

/// What `go tool pprof -top` prints; nothing, and a line that says so, where there is no Go.
fn top(path: &Path) -> Option<String> {
    let Ok(out) = Command::new("go")
        .args(["tool", "pprof", "-top", "-nodecount=500"])
        .arg(path)
        .env("PPROF_TMPDIR", path.parent().unwrap())
        .output()
    else {
        eprintln!("SKIPPED: go tool pprof -top, as Go is not installed");
        return None;
    };
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Some(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak"]
async fn profiles_are_read_by_others() {
    let dir = tempfile::tempdir().unwrap();
    let env = [
        ("KUMA_DIAGNOSTICS_DEBUG_ENDPOINTS", "true"),
        ("IKADA_DIAGNOSTICS_HEAP_PROFILING", "true"),
        (
            "_RJEM_MALLOC_CONF",
            "prof:true,prof_active:false,lg_prof_sample:14",
        ),
    ];
    let cp = Node::start(dir.path(), &env, &[]).await.unwrap();
    let save = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        path
    };

    let busy = async {
        for n in 0..4000 {
            let mesh = json!({
                "type": "Mesh",
                "name": format!("m-{}", n % 4),
                "routing": {"zoneEgress": n % 8 < 4},
            });
            cp.api
                .request("PUT", &format!("/meshes/m-{}", n % 4), Some(&mesh))
                .await
                .unwrap();
        }
    };
    let busy = tokio::time::timeout(std::time::Duration::from_secs(3), busy);
    let ((status, cpu), _) = tokio::join!(get(&cp, "/debug/pprof/profile?seconds=3"), busy);
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&cpu));
    let path = save("cpu.pb.gz", &cpu);
    let p = read(&path);
    assert_eq!(
        p["types"],
        json!([["samples", "count"], ["cpu", "nanoseconds"]])
    );
    let samples = p["samples"].as_array().unwrap();
    // A build without frame pointers may have none at all (crates/programs/profiler has a test with
    // a thread that is busy).
    assert!(
        samples.iter().all(|s| s["values"][0].as_i64().unwrap() > 0),
        "{p}"
    );
    assert!(
        p["duration_nanos"].as_u64().unwrap() >= 3_000_000_000,
        "{}",
        p["duration_nanos"]
    );
    if !samples.is_empty()
        && let Some(text) = top(&path)
    {
        assert!(
            text.contains("Type: cpu") && text.contains("Total samples"),
            "{text}"
        );
    }

    let (status, heap) = get(&cp, "/debug/pprof/heap").await;
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&heap));
    let path = save("heap.pb.gz", &heap);
    let p = read(&path);
    assert_eq!(
        p["types"],
        json!([["inuse_objects", "count"], ["inuse_space", "bytes"]])
    );
    assert!(
        p["samples"]
            .as_array()
            .unwrap()
            .iter()
            .any(|s| s["values"][1].as_i64().unwrap() > 0)
    );
    assert!(
        functions(&p).iter().any(|f| f.contains("ikada")),
        "{:?}",
        functions(&p)
    );
    if let Some(text) = top(&path) {
        assert!(
            text.contains("Type: inuse_space") && text.contains("ikada"),
            "{text}"
        );
    }

    let (status, tasks) = get(&cp, "/debug/pprof/goroutine").await;
    assert_eq!(status, 200);
    let path = save("tasks.pb.gz", &tasks);
    assert!(functions(&read(&path)).contains(&"reconcile"));
    if let Some(text) = top(&path) {
        assert!(
            text.contains("Type: goroutine") && text.contains("reconcile"),
            "{text}"
        );
    }
    let (_, text) = get(&cp, "/debug/pprof/goroutine?debug=2").await;
    assert!(
        String::from_utf8_lossy(&text).contains("task services ["),
        "{}",
        String::from_utf8_lossy(&text)
    );
}

/// There they would delete what the zones say of their proxies.
#[tokio::test]
async fn a_global_runs_no_task_of_a_zone() {
    let dir = tempfile::tempdir().unwrap();
    let env = [
        ("KUMA_MODE", "global"),
        ("KUMA_DIAGNOSTICS_DEBUG_ENDPOINTS", "true"),
    ];
    let cp = Node::start(dir.path(), &env, &[]).await.unwrap();
    let (_, text) = get(&cp, "/debug/pprof/goroutine?debug=2").await;
    let text = String::from_utf8_lossy(&text);
    let runs = |name: &str| text.contains(&format!("task {name} ["));
    assert!(
        runs("reconcile") && !["clean-up", "finalizer", "services"].into_iter().any(runs),
        "{text}"
    );
}

#[tokio::test]
async fn changes_are_shown_and_debug_endpoints_are_off() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &["--log-filter", "ikada_trace=debug"])
        .await
        .unwrap();
    let (status, text) = get(&cp, "/debug/pprof/profile?seconds=1").await;
    assert_eq!(
        (
            status,
            String::from_utf8_lossy(&text).contains("diagnostics.debugEndpoints")
        ),
        (404, true)
    );
    let revision = cp
        .api
        .apply(&json!({"type": "Mesh", "name": "other"}))
        .await
        .unwrap();

    let ctl = |args: &[&str]| {
        let address = format!("http://127.0.0.1:{}", cp.api.port);
        let out = Command::new(program("ikadactl").unwrap())
            .args(["--no-config", "--address", &address])
            .args(args)
            .output()
            .unwrap();
        (
            out.status.success(),
            String::from_utf8_lossy(&out.stdout).into_owned()
                + &String::from_utf8_lossy(&out.stderr),
        )
    };
    let shown = wait_until(
        "the change is shown",
        std::time::Duration::from_secs(10),
        || {
            let found = ctl(&[
                "inspect",
                "propagation",
                "--revision",
                &revision.to_string(),
            ]);
            async move { found.0 && found.1.contains("created Mesh other") }
        },
    );
    shown.await.unwrap();
    let (ok, table) = ctl(&["inspect", "propagation"]);
    assert!(
        ok && table.starts_with("REVISION   COMMITTED") && table.contains("created Mesh other"),
        "{table}"
    );
    let (ok, text) = ctl(&["inspect", "propagation", "--last", "3", "-o", "json"]);
    let report: Value = serde_json::from_str(&text).unwrap();
    assert!(
        ok && report["changes"]
            .as_array()
            .is_some_and(|c| c.len() <= 3 && c.iter().any(|c| c["revision"] == revision)),
        "{text}"
    );
    let (ok, text) = ctl(&["inspect", "propagation", "--revision", "999999"]);
    assert!(
        !ok && text.contains("revision 999999 is not among"),
        "{text}"
    );
    assert!(!ctl(&["inspect", "propagation", "--last", "0"]).0);
    assert!(ctl(&["completion", "bash"]).1.contains("propagation"));

    let (_, metrics) = get(&cp, "/metrics").await;
    let metrics = String::from_utf8(metrics).unwrap();
    for line in [
        "cp_info{zone=\"default\",product=\"Ikada\"",
        "leader{zone=\"default\"} 1\n",
        "ikada_change_proxies_count{zone=\"default\"} ",
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }
    let log = cp.process.output();
    for stage in ["write{method=PUT key=Mesh", "committed", "plan{revision="] {
        assert!(log.contains(stage), "{stage}\n{log}");
    }
}
