//! Modules and requests that exhaust a worker, beside ordinary ones.
#![cfg(target_os = "linux")]

use futures::{FutureExt, future::join_all};
use ikada_model::kinds::mesh_opa::{Document, Group, Module};
use ikada_rego::{Decision, EvaluationError, OtherPackages, Request};
use ikada_rego_evaluator as _;
use ikada_rego_workers::Programs;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{fs, time::Duration};
use tokio::sync::Mutex;

const ALLOWS: &str = "package p\nallow := true";
const DENIES: &str = "package p\nallow := false";

/// The turns and the children belong to the whole process, so one test runs at a time.
static ALONE: Mutex<()> = Mutex::const_new(());

/// A module that allows `/`. For another path it evaluates `condition` with `a50` and `b50`, each
/// of which holds its predecessor twice, so that one step of the evaluator never ends.
fn with_shared_values(condition: &str) -> String {
    let mut body = "a0 := {}\nb0 := {}\n".to_owned();
    for n in 0..50 {
        for name in ["a", "b"] {
            let next = n + 1;
            body += &format!("{name}{next} := {{\"l\": {name}{n}, \"r\": {name}{n}}}\n");
        }
    }
    let is_root = "input.attributes.request.http.path == \"/\"";
    format!("package p\nallow if {{ {is_root} }} else if {{\n{body}{condition}\n}}")
}

fn endless() -> String {
    with_shared_values("a50 == b50")
}

/// A module that holds this many MiB at once for any path but `/`.
fn holding(mib: usize) -> String {
    format!(
        r#"package p
allow if {{ input.attributes.request.http.path == "/" }} else if {{
  kib := "{}"
  chunk := concat("", [kib | some _ in numbers.range(1, 256)])
  all := [text | some n in numbers.range(1, {}); text := concat("", [chunk, format_int(n, 10)])]
  count(all) > 0
}}"#,
        "x".repeat(1024),
        4 * mib
    )
}

fn module(text: &str) -> Module {
    Module {
        text: text.to_owned(),
        decides: true,
        ..Module::default()
    }
}

/// Each module is a program.
fn document(texts: &[&str]) -> Document {
    let group = |at| Group {
        modules: vec![at],
        ..Group::default()
    };
    Document {
        modules: texts.iter().copied().map(module).collect(),
        groups: (0..texts.len()).map(group).collect(),
        ..Document::default()
    }
}

async fn compile(texts: &[&str], previous: Option<&Programs>) -> Programs {
    let document = document(texts);
    let programs = Programs::of(&document, false, previous).await.unwrap();
    assert_eq!(programs.error(), None);
    programs
}

fn get(path: &str) -> Request {
    Request {
        path: path.to_owned(),
        ..Request::default()
    }
}

fn post(json: String) -> Request {
    let headers = [("content-type".to_owned(), "application/json".to_owned())];
    Request {
        headers: headers.into(),
        size: json.len() as i64,
        body: json.into(),
        ..get("/")
    }
}

async fn decide(programs: &Programs, request: Request) -> Result<Decision, EvaluationError> {
    programs.decide(&request.into()).await
}

async fn allows(programs: &Programs, path: &str) -> Result<bool, EvaluationError> {
    Ok(decide(programs, get(path)).await?.allowed)
}

/// The child processes, including those that have not been collected.
fn children() -> Vec<i32> {
    let own = std::process::id().to_string();
    let child = |entry: fs::DirEntry| {
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let parent = stat.rsplit_once(") ")?.1.split(' ').nth(1)?;
        let pid = entry.file_name().to_str()?.parse().ok()?;
        (parent == own).then_some(pid)
    };
    let entries = fs::read_dir("/proc").unwrap();
    entries.flatten().filter_map(child).collect()
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let deadline = Duration::from_secs(60);
    tokio::time::timeout(deadline, poll).await.unwrap();
}

#[tokio::test]
async fn a_proxy_and_a_node_end_an_evaluation_at_the_same_limits() {
    let _alone = ALONE.lock().await;
    for (text, expected) in [
        (endless(), Err(EvaluationError::Timeout)),
        (holding(48), Err(EvaluationError::OutOfMemory)),
        (holding(20), Ok(true)),
    ] {
        let programs = compile(&[&text], None).await;
        assert_eq!(allows(&programs, "/much").await, expected);
        assert_eq!(allows(&programs, "/").await, Ok(true));
        let on_node = ikada_rego::decide(&document(&[&text]), false, get("/much"));
        assert_eq!(on_node.unwrap().unwrap().map(|it| it.allowed), expected);
        let next = ikada_rego::compile(vec![module(ALLOWS)], OtherPackages::Missing);
        assert_eq!(next, Ok(Ok(Default::default())));
    }
}

#[tokio::test]
async fn one_call_of_a_built_in_cannot_outlast_the_limits() {
    let _alone = ALONE.lock().await;
    let text = with_shared_values("count(object.union(a50, b50)) > 0");
    let outcome = ikada_rego::decide(&document(&[&text]), false, get("/much"));
    assert!(matches!(
        outcome.unwrap().unwrap(),
        Err(EvaluationError::OutOfMemory | EvaluationError::Timeout)
    ));
}

#[tokio::test]
async fn a_request_or_a_new_module_overtakes_requests_that_exhaust_the_time() {
    let _alone = ALONE.lock().await;
    let programs = compile(&[&endless()], None).await;
    let mut slow = join_all((0..16).map(|_| allows(&programs, "/slow")));
    assert_eq!((&mut slow).now_or_never(), None);
    let others = async {
        assert_eq!(allows(&programs, "/").await, Ok(true));
        let replaced = compile(&[DENIES], Some(&programs)).await;
        assert_eq!(allows(&replaced, "/slow").await, Ok(false));
    };
    tokio::select! {
        biased;
        _ = slow => panic!("the others have waited for all slow requests"),
        () = others => {}
    }
}

#[tokio::test]
async fn an_evaluation_that_exceeds_a_brief_turn_gets_a_full_one() {
    let _alone = ALONE.lock().await;
    let programs = compile(&[&holding(12)], None).await;
    let outcomes = join_all((0..5).map(|_| allows(&programs, "/much"))).await;
    assert_eq!(outcomes, vec![Ok(true); 5]);
}

#[tokio::test]
async fn a_program_that_exhausts_a_limit_hides_no_denial() {
    let _alone = ALONE.lock().await;
    let programs = compile(&[&endless(), &holding(48), DENIES], None).await;
    assert_eq!(allows(&programs, "/much").await, Ok(false));
}

#[tokio::test]
async fn a_body_that_takes_too_much_memory_is_denied() {
    let _alone = ALONE.lock().await;
    let programs = compile(&[ALLOWS], None).await;
    let nested = format!("{}1{}", "{\"\":".repeat(50), "}".repeat(50));
    let body = |count| post(format!("[{}]", vec![&*nested; count].join(",")));
    let denial = decide(&programs, body(4000)).await.unwrap();
    assert_eq!((denial.allowed, denial.status), (false, 413));
    // The input of this one takes most of what it may, and is then copied.
    assert!(decide(&programs, body(700)).await.unwrap().allowed);
}

#[tokio::test]
async fn a_table_of_large_patterns_stays_within_its_share_of_memory() {
    let _alone = ALONE.lock().await;
    drop(ikada_rego_workers::suspend_workers());
    wait_until(|| children().is_empty()).await;
    let patterns = Vec::from_iter((0..300).map(|n| format!("^/{n}/[^/]{{1,255}}$")));
    let text = format!(
        "package p\nallow if {{ some pattern in {patterns:?}; \
         regex.match(pattern, input.attributes.request.http.path) }}"
    );

    let programs = compile(&[&text], None).await;

    assert_eq!(allows(&programs, "/9/a").await, Ok(true));
    let status = fs::read_to_string(format!("/proc/{}/status", children()[0])).unwrap();
    let resident = status.lines().find_map(|it| it.strip_prefix("RssAnon:"));
    let kib: usize = resident
        .unwrap()
        .trim_end_matches("kB")
        .trim()
        .parse()
        .unwrap();
    assert!(kib < 64 << 10, "{kib} KiB");
}

#[tokio::test]
async fn workers_are_reused_replaced_and_collected() {
    let _alone = ALONE.lock().await;
    drop(ikada_rego_workers::suspend_workers());
    wait_until(|| children().is_empty()).await;
    let first = compile(&[ALLOWS], None).await;
    let [pid] = children()[..] else {
        panic!("one program has one worker")
    };
    let programs = compile(&[ALLOWS], Some(&first)).await;
    drop(first);
    for _ in 0..3 {
        assert_eq!(allows(&programs, "/").await, Ok(true));
    }
    assert_eq!(children(), [pid]);

    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let core = limits.lines().find(|line| line.contains("core file"));
    assert!(!core.unwrap().contains("unlimited"));
    // Only root may read the environment of a process that cannot dump its core.
    match fs::read_to_string(format!("/proc/{pid}/environ")) {
        Ok(environment) => assert!(!environment.split('\0').any(|it| it.starts_with("PATH="))),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied),
    }

    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    let status = || fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    wait_until(|| status().contains("zombie") && status().contains("Threads:\t1\n")).await;
    assert_eq!(allows(&programs, "/").await, Ok(true));
    drop(programs);
    wait_until(|| children().is_empty()).await;
}
