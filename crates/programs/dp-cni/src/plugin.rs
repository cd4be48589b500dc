//! The chained CNI plugin. The container runtime runs it after the network's own plugins, before
//! any container of a Pod starts.
//!
//! If the rules of a Pod in the mesh cannot be installed, the Pod fails and the kubelet tries
//! again. A Pod that the plugin cannot look up starts without rules, so that an outage does not
//! stop the Pods outside the mesh. One in the mesh then fails its own check of the rules.

use crate::{
    PLUGIN, POD_ANNOTATIONS, annotations,
    api::{Credentials, Object},
};
use anyhow::{Context, ensure};
use ikada_dp_firewall::config::Config;
use serde_json::{Value, json};
use std::{
    fs, io::Write, os::unix::fs::MetadataExt, path::Path, process::ExitCode, time::Duration,
};

const VERSIONS: [&str; 7] = [
    "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0",
];
/// The specification leaves the codes from 100 to plugins.
const ERROR_CODE: u32 = 100;
const MAX_REQUEST: u64 = 8 << 20;
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);

/// Whether this program runs under the plugin's name.
pub fn is_called() -> bool {
    std::env::args_os()
        .next()
        .is_some_and(|program| Path::new(&program).ends_with(PLUGIN))
}

/// Answers one request. The runtime reads both results and errors from standard output.
pub fn run() -> ExitCode {
    let mut version = "1.0.0".to_owned();
    let (answer, code) = match answer(&mut version) {
        Ok(answer) => (answer, ExitCode::SUCCESS),
        Err(e) => (
            Some(json!({"cniVersion": version, "code": ERROR_CODE, "msg": format!("{e:#}")})),
            ExitCode::FAILURE,
        ),
    };
    if answer.is_none_or(|answer| writeln!(std::io::stdout(), "{answer}").is_ok()) {
        code
    } else {
        ExitCode::FAILURE
    }
}

/// Sets `version` to that of the request, which an answer must repeat.
fn answer(version: &mut String) -> anyhow::Result<Option<Value>> {
    let command = std::env::var("CNI_COMMAND")
        .context("CNI_COMMAND is not set: only a container runtime runs this plugin")?;
    let request = ikada_cli::read_bounded(std::io::stdin(), "the request", MAX_REQUEST)?;
    let request = serde_json::from_str::<Value>(&request);
    if let Some(given) = request
        .as_ref()
        .ok()
        .and_then(|request| request["cniVersion"].as_str())
    {
        given.clone_into(version);
    }
    Ok(match command.as_str() {
        "ADD" => Some(add(&request.context("the request is not JSON")?)?),
        "VERSION" => Some(json!({"cniVersion": version.as_str(), "supportedVersions": VERSIONS})),
        "CHECK" => {
            check(&request.context("the request is not JSON")?)?;
            None
        }
        // The rules end with the Pod's network namespace, and the plugin keeps no other state.
        "DEL" | "GC" | "STATUS" => None,
        other => anyhow::bail!("CNI_COMMAND {other:?} is not known"),
    })
}

/// If the Pod is in the mesh, enters its network namespace and returns the settings of its rules
/// and the proxy's user.
fn enter_pod(request: &Value) -> anyhow::Result<Option<(Config, u32)>> {
    let given = &request["runtimeConfig"][POD_ANNOTATIONS];
    let annotations = if given.is_object() {
        given.clone()
    } else {
        look_up(request).unwrap_or_else(|e| {
            let _ = writeln!(
                std::io::stderr(),
                "{PLUGIN}: the Pod gets no rules, because it cannot be looked up: {e:#}"
            );
            Value::Null
        })
    };
    let redirection =
        annotations::redirection(&annotations).context("the Pod's annotations are not valid")?;
    if redirection.is_some() {
        let namespace = std::env::var("CNI_NETNS").context("CNI_NETNS is not set")?;
        enter(&namespace)
            .with_context(|| format!("cannot enter the network namespace {namespace}"))?;
    }
    Ok(redirection)
}

fn check(request: &Value) -> anyhow::Result<()> {
    if let Some((config, user)) = enter_pod(request)? {
        ensure!(
            ikada_dp_firewall::is_installed_in_pod(&config, user)?,
            "the Pod's traffic is not redirected"
        );
    }
    Ok(())
}

fn add(request: &Value) -> anyhow::Result<Value> {
    if let Some((config, user)) = enter_pod(request)? {
        ikada_dp_firewall::install_in_pod(&config, user)
            .context("cannot redirect the Pod's traffic")?;
    }
    Ok(if request["prevResult"].is_object() {
        request["prevResult"].clone()
    } else {
        json!({"cniVersion": request["cniVersion"]})
    })
}

/// Asks the API server for the annotations, if the runtime does not pass them on.
fn look_up(request: &Value) -> anyhow::Result<Value> {
    let arguments = std::env::var("CNI_ARGS").unwrap_or_default();
    let argument = |key: &str| {
        arguments
            .split(';')
            .find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
    };
    // Injection skips kube-system, and the API server may depend on its Pods.
    let Some((namespace, name)) = argument("K8S_POD_NAMESPACE")
        .filter(|namespace| *namespace != "kube-system")
        .zip(argument("K8S_POD_NAME"))
    else {
        return Ok(Value::Null);
    };
    let credentials: Credentials = serde_json::from_slice(&fs::read(
        request["credentials"]
            .as_str()
            .context("no credentials are configured")?,
    )?)?;
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    ikada_pki::install_provider()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut pod = runtime.block_on(credentials.get::<Object>(&path));
    for _ in 1..ATTEMPTS {
        if pod.is_err() {
            std::thread::sleep(PAUSE);
            pod = runtime.block_on(credentials.get(&path));
        }
    }
    let pod = pod?.context("it does not exist")?;
    Ok(pod.metadata.annotations)
}

/// Moves this thread, and the programs that it starts. It must be the main thread, whose namespace
/// `/proc/net` shows.
fn enter(namespace: &str) -> anyhow::Result<()> {
    let file = fs::File::open(namespace)?;
    ensure!(
        file.metadata()?.ino() != fs::metadata("/proc/self/ns/net")?.ino(),
        "it is that of the node"
    );
    set_namespace(&file)
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn set_namespace(file: &fs::File) -> anyhow::Result<()> {
    use std::os::fd::AsRawFd;
    // SAFETY: setns takes no pointers, and the descriptor stays open during the call.
    nix::errno::Errno::result(unsafe {
        nix::libc::setns(file.as_raw_fd(), nix::libc::CLONE_NEWNET)
    })?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn set_namespace(_: &fs::File) -> anyhow::Result<()> {
    anyhow::bail!("only Linux has network namespaces")
}
