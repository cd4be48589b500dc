//! Runs the real OPA.

use serde_json::{Value, json};
use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V0,
    V1,
}

/// The answer to a query.
#[derive(Clone, Debug)]
pub enum Answer {
    Value(Value),
    Undefined,
    Error(String),
}

impl Answer {
    pub fn of(result: Result<Option<Value>, ikada_rego_evaluator::Fault>) -> Answer {
        match result {
            Ok(value) => value.map_or(Answer::Undefined, Answer::Value),
            Err(fault) => Answer::Error(fault.to_string()),
        }
    }

    /// The texts of two errors may differ.
    pub fn agrees_with(&self, other: &Answer) -> bool {
        match (self, other) {
            (Answer::Value(left), Answer::Value(right)) => are_equal(left, right),
            (Answer::Undefined, Answer::Undefined) | (Answer::Error(_), Answer::Error(_)) => true,
            _ => false,
        }
    }
}

impl std::fmt::Display for Answer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Answer::Value(value) => write!(formatter, "{value}"),
            Answer::Undefined => write!(formatter, "undefined"),
            Answer::Error(reason) => write!(formatter, "error: {reason}"),
        }
    }
}

/// Compares JSON, in which `1` and `1.0` are the same.
pub fn are_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) if left.is_f64() || right.is_f64() => {
            left.as_f64() == right.as_f64()
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(l, r)| are_equal(l, r))
        }
        (Value::Object(left), Value::Object(right)) => {
            let has = |(key, value)| {
                right
                    .get::<String>(key)
                    .is_some_and(|it| are_equal(value, it))
            };
            left.len() == right.len() && left.iter().all(has)
        }
        _ => left == right,
    }
}

/// Finds a part of OPA in `IKADA_OPA_DIR`, or else in the folder where the suite has put it.
pub fn installed(name: &str) -> PathBuf {
    let folder = std::env::var_os("IKADA_OPA_DIR").map(PathBuf::from);
    let folder = folder.unwrap_or_else(|| ikada_testkit::workspace().join(".venv/opa"));
    let path = folder.join(name);
    let fix = "run `make test-system SUITES=rego`";
    assert!(path.exists(), "{} is missing: {fix}", path.display());
    path
}

fn opa(subcommand: &str, version: Version) -> Command {
    let mut command = Command::new(installed("bin/opa"));
    command.arg(subcommand);
    command.args((version == Version::V0).then_some("--v0-compatible"));
    command
}

/// Runs `opa eval` once.
pub fn evaluate(
    version: Version,
    modules: &[&str],
    data: &Value,
    input: Option<&Value>,
    query: &str,
) -> Answer {
    let folder = TempDir::new().unwrap();
    let mut command = opa("eval", version);
    let mut add = |flag: &str, name: &str, text: &str| {
        std::fs::write(folder.path().join(name), text).unwrap();
        command.args([flag, name]);
    };
    for (at, module) in modules.iter().enumerate() {
        add("--data", &format!("{at}.rego"), module);
    }
    add("--data", "data.json", &data.to_string());
    if let Some(input) = input {
        add("--input", "input.json", &input.to_string());
    }
    let output = command.arg(query).current_dir(&folder).output().unwrap();
    let output: Value = serde_json::from_slice(&output.stdout).unwrap();
    match (
        output.pointer("/result/0/expressions/0/value"),
        output.get("errors"),
    ) {
        (_, Some(errors)) => Answer::Error(errors[0]["message"].to_string()),
        (Some(value), None) => Answer::Value(value.clone()),
        (None, None) => Answer::Undefined,
    }
}

/// `opa run --server` on a Unix socket. It has one module at a time.
pub struct Server {
    process: Child,
    folder: TempDir,
}

impl Server {
    pub fn start(version: Version) -> Server {
        let folder = TempDir::new().unwrap();
        let socket = folder.path().join("socket");
        // With less than its default level of logs, OPA removes each `print` and its operands.
        let process = opa("run", version)
            .args(["--server", "--skip-version-check"])
            .arg(format!("--addr=unix://{}", socket.display()))
            .env("GOGC", "400")
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let server = Server { process, folder };
        let deadline = Instant::now() + Duration::from_secs(120);
        while UnixStream::connect(&socket).is_err() {
            assert!(Instant::now() < deadline, "OPA did not start");
            std::thread::sleep(Duration::from_millis(50));
        }
        server
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Value {
        let mut stream = UnixStream::connect(self.folder.path().join("socket")).unwrap();
        let length = body.len();
        let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (_, body) = response.split_once("\r\n\r\n").expect("OPA has answered");
        serde_json::from_str(body).unwrap()
    }

    /// Replaces the module. Returns OPA's first error if it rejects the module.
    pub fn load(&self, module: &str) -> Option<String> {
        let response = self.request("PUT", "/v1/policies/module", module);
        response.get("code")?;
        let error = &response["errors"][0];
        Some(format!(
            "line {}: {}",
            error["location"]["row"], error["message"]
        ))
    }

    /// Adds a module that stays beside the one of [`Server::load`].
    pub fn add_library(&self, module: &str) {
        let response = self.request("PUT", "/v1/policies/library", module);
        assert_eq!(response, json!({}));
    }

    /// The CPU time that all its threads have used.
    #[cfg(target_os = "linux")]
    pub fn cpu_time(&self) -> Duration {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).unwrap();
        let times = threads.map(|thread| {
            let text = std::fs::read_to_string(thread.unwrap().path().join("schedstat")).unwrap();
            Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
        });
        times.sum()
    }

    /// The value at a path such as `p/allow`.
    pub fn ask(&self, path: &str, input: &Value) -> Answer {
        let body = json!({"input": input}).to_string();
        let mut response = self.request("POST", &format!("/v1/data/{path}"), &body);
        if response.get("code").is_some() {
            return Answer::Error(response["errors"].to_string());
        }
        let result = response.get_mut("result").map(Value::take);
        result.map_or(Answer::Undefined, Answer::Value)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
