//! `ikada-dp follow-containers`: tells the guard about each run of a workload's containers.
//!
//! No engine waits for us, so a container has no identity for the first moments of a run. The end
//! of a run needs no event, because its cgroup and its links end with it. After an error the
//! process exits, and systemd starts it again.

use super::{
    engines::{ContainerEngine, RECORD_DIRECTORY},
    hook,
};
use crate::{
    args::FollowContainers,
    config::{self, Config},
};
use anyhow::Context;
use std::{fs, path::Path, process::Stdio, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{Instant, sleep_until},
};

/// An engine does not say when it begins to report events. So the containers are also inspected
/// this long after the start.
const RECHECK_SECONDS: [u64; 4] = [1, 4, 16, 64];
const GUARD_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn follow_containers(args: &FollowContainers) -> anyhow::Result<()> {
    let engine = args.engine;
    let config = Config::of(config::layers(&args.config_file)?)?;
    let workload = config.workload(&args.workload);
    let workload = workload.with_context(|| format!("there is no workload {}", args.workload))?;
    let containers = Vec::from_iter(workload.containers.iter().map(String::as_str));

    let start = Instant::now();
    let mut rechecks = Vec::from(RECHECK_SECONDS.map(|it| start + Duration::from_secs(it)));
    let mut client = report_events(engine)?;
    let mut events = BufReader::new(client.stdout.take().context("no output")?).lines();

    update(engine, &containers).await?;
    ikada_dp_common::systemd::notify(sd_notify::NotifyState::Ready);

    loop {
        let recheck = rechecks.first().copied();
        tokio::select! {
            event = events.next_line() => {
                let event = event?.context("the engine has stopped reporting events")?;
                update(engine, &concerned_by(&event, &containers)).await?;
            }
            () = sleep_until(recheck.unwrap_or(start)), if recheck.is_some() => {
                rechecks.remove(0);
                update(engine, &containers).await?;
            }
        }
    }
}

/// Starts a client that prints a line of JSON whenever a name may have got another process, or
/// another address.
fn report_events(engine: ContainerEngine) -> anyhow::Result<Child> {
    let [program, option] = engine.command();
    let mut command = Command::new(program);
    command.args([option, "events", "--format={{json .}}"]);
    command.args([
        "--filter=type=container",
        "--filter=event=start",
        "--filter=event=rename",
        "--filter=type=network",
        "--filter=event=connect",
    ]);
    if engine == ContainerEngine::Podman {
        command.arg("--filter=event=restore");
    }

    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let client = command.kill_on_drop(true).spawn();
    client.with_context(|| format!("cannot run `{program} events`"))
}

/// The fields of an event differ between engines and versions, and an inspection too many does no
/// harm. Podman's event of a renaming lacks the former name, and that of a network has only an id.
fn concerned_by<'a>(event: &str, containers: &[&'a str]) -> Vec<&'a str> {
    let mentions = |word: &str| event.contains(&format!("\"{word}\""));

    let mut concerned = containers.to_vec();
    concerned.retain(|name| mentions(name) || mentions("rename") || mentions("connect"));
    concerned
}

async fn update(engine: ContainerEngine, containers: &[&str]) -> anyhow::Result<()> {
    for name in containers {
        if record(engine, name)?
            && let Err(e) = hook::ask_guard(GUARD_TIMEOUT).await
        {
            tracing::warn!("the container {name} has no identity until the guard runs: {e:#}");
        }
    }
    Ok(())
}

/// Returns true if the record has changed.
fn record(engine: ContainerEngine, name: &str) -> anyhow::Result<bool> {
    let container = engine.inspect(name)?.filter(|it| it.name() == name);
    let running = container.filter(|it| it.is_running());
    let record = running.as_ref().and_then(|it| it.record());
    if running.is_some() && record.is_none() {
        tracing::warn!(
            "the container {name} has no identity: it has just exited, shares a network, or has no \
             cgroup of its own"
        );
    }

    let file = engine.record_file(Path::new(RECORD_DIRECTORY), name);
    let text = record.as_ref().map(serde_json::to_vec).transpose()?;
    if text == fs::read(&file).ok() {
        return Ok(false);
    }

    match &text {
        Some(text) => ikada_fs::atomic::write_private(&file, text),
        None => fs::remove_file(&file),
    }
    .with_context(|| format!("cannot write {}", file.display()))?;
    let pid = record.map(|it| it.pid);
    tracing::info!(container = name, pid, "a container has changed");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_concerns_its_container_and_a_renaming_all() {
        let containers = ["web", "web-2"];
        let concerned = |event| concerned_by(event, &containers);

        assert_eq!(concerned(r#"{"Name":"web-2","Status":"start"}"#), ["web-2"]);
        assert_eq!(concerned(r#"{"Name":"old","Status":"rename"}"#), containers);
        assert!(concerned(r#"{"Name":"other","Status":"start"}"#).is_empty());
    }
}
