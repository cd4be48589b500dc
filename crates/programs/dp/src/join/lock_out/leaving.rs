//! Checks the services that a leaving workload has called, as its Envoy has counted them.

use super::{
    FailingCalls, dataplane_name, mesh_flag,
    verdict::{AnswerWait, NoAnswer, NodeAccess},
};
use crate::{
    control_plane::{Nodes, addresses, token},
    envoy::bootstrap::EnvoyBootstrap,
    host::workdir::WorkDir,
    join::{instance::Instance, progress, redirection::RedirectFile, variables::NODES},
    stages::Step,
};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_enroll::{
    Environment, Machine,
    check_in::Request,
    lock_out::{LeaveQuestion, LeaveVerdict, MAX_ASKED},
};
use ikada_first_use::listed;
use ikada_model::JsonExt;
use ikada_traffic::{ProxyStats, first_names};
use std::time::Duration;

/// The counters by which [`ProxyStats`] tells that a cluster was called.
const CALL_COUNTERS: &str = "/stats?usedonly&filter=%5Ecluster%5C..*%5C.upstream_\
                             (cx_total%7Ccx_active%7Ccx_none_healthy%7Crq_completed)$";
/// A warning names this many services.
const MAX_NAMED: usize = 10;

/// Fails if a transparent sidecar's workload has called services that would reject its plain text,
/// unless that is forced.
pub async fn check_leave(
    instance: &Instance<'_>,
    environment: &Environment,
    is_forced: bool,
) -> anyhow::Result<()> {
    let machine = instance.machine;
    // An interrupted `leave` must be able to finish.
    let has_begun = progress::step(instance).is_some_and(|step| step != Step::Joined);
    if has_begun || !will_send_plain_text(instance) {
        return Ok(());
    }

    let mut wait = AnswerWait {
        machine,
        question: format!("whether the calls of {} would fail", instance.name),
        is_required: !is_forced,
    };
    let read = async |timeout| called_clusters(instance, timeout).await;
    let Some(clusters) = wait.get(read).await? else {
        return Ok(());
    };
    // Calls by a name of the mesh get only a warning.
    wait.is_required &= clusters.iter().any(|it| it.starts_with(listed::NAME));

    let definition = instance.definition().unwrap_or_default();
    let mesh = definition["mesh"].as_str().unwrap_or("default");
    let request = Request {
        leaving: Some(LeaveQuestion {
            proxy: dataplane_name(mesh, &instance.proxy_name(definition["name"].text())),
            clusters,
        }),
        ..Request::default()
    };
    let ask = async |timeout| {
        let nodes = node_access(instance, environment)?;
        nodes.ask(&request, |it| it.leaving, timeout).await
    };
    let Some(verdict) = wait.get(ask).await? else {
        return Ok(());
    };

    failing_calls(instance.name, mesh, &verdict).refuse(machine, is_forced)?;
    if !verdict.called_by_name.is_empty() {
        machine.say(&format!(
            "Warning: {} has called {} by a name of the mesh, which works only with a sidecar.",
            instance.name,
            first_names(&verdict.called_by_name, MAX_NAMED)
        ));
    }
    machine.say(&format!(
        "Note: `leave` knows only the calls since the sidecar's last start or reload. If {} calls \
         a strict service rarely, run `ikadactl adopt allow` for that one.",
        instance.name
    ));
    Ok(())
}

/// It will not if its units have stopped, or if it passes to the workload of the whole machine.
/// Nothing cheap says either of a container.
fn will_send_plain_text(instance: &Instance<'_>) -> bool {
    let machine = instance.machine;
    let Ok(file) = RedirectFile::read(machine) else {
        return true;
    };
    let Some(workload) = file.entry(instance.name) else {
        return true;
    };
    if workload.whole_machine || !workload.containers.is_empty() {
        return true;
    }

    let has_heir = file.listed().any(|it| it.whole_machine);
    let mut units = workload.units.iter();
    !has_heir && (!workload.users.is_empty() || units.any(|unit| !is_idle(machine, unit)))
}

/// systemd has no properties for a template, which therefore counts as running.
fn is_idle(machine: &Machine, unit: &str) -> bool {
    let has = |name: &str, values: &[&str]| {
        let value = machine.unit_property(unit, name);
        value.is_ok_and(|it| values.contains(&it.as_str()))
    };
    has("ActiveState", &["inactive", "failed"]) && has("TriggeredBy", &[""])
}

fn node_access(instance: &Instance<'_>, environment: &Environment) -> anyhow::Result<NodeAccess> {
    let machine = instance.machine;
    let configured = addresses(environment.get(NODES).unwrap_or_default());
    let state_dir = machine.path(&instance.state_file(""));
    let token = machine.read(&format!("{}/{}", instance.work_dir(), token::COPY))?;

    Ok(NodeAccess {
        urls: Nodes::saved(configured, &state_dir).in_order(0),
        ca_pem: instance.stored().ca_pem.context("the sidecar has no CA")?,
        token: token.context("the sidecar has no token")?,
    })
}

async fn called_clusters(
    instance: &Instance<'_>,
    timeout: Duration,
) -> anyhow::Result<Vec<String>> {
    const STOPPED: NoAnswer = NoAnswer("the sidecar does not run");

    let machine = instance.machine;
    let work_dir = instance.work_dir();
    let bootstrap = machine.read(&format!("{work_dir}/bootstrap.yaml"))?;
    let bootstrap = EnvoyBootstrap::parse(&bootstrap.ok_or(STOPPED)?)?;

    let admin = bootstrap.admin();
    let admin = match admin.ok_or(NoAnswer("its Envoy has no admin API"))? {
        // The file of a hot restart has the path from which the socket was moved.
        AdminAddress::Pipe(_) => {
            let socket = WorkDir::socket_in(&machine.path(&work_dir), "kuma-envoy-admin");
            AdminAddress::Pipe(socket)
        }
        address => address.clone(),
    };
    let page = match admin::fetch(&admin, http::Request::get(CALL_COUNTERS), timeout).await {
        Err(e) if admin::is_closed(&e) => bail!(STOPPED),
        page => page.context("its Envoy does not answer")?,
    };
    ensure!(
        page.status().is_success(),
        "/stats returned {}",
        page.status()
    );

    // The names of calls by address begin with `by_address`, so the limit rarely drops one.
    let stats = ProxyStats::parse(&String::from_utf8_lossy(page.body()));
    Ok(stats.clusters.into_keys().take(MAX_ASKED).collect())
}

fn failing_calls(workload: &str, mesh: &str, verdict: &LeaveVerdict) -> FailingCalls {
    let rejecting = &verdict.rejecting;
    let (service, port) = match &rejecting[..] {
        [only] => (only.service.as_str(), only.port.to_string()),
        _ => ("SERVICE", "PORT".to_owned()),
    };
    let service = format!("{service}{}", mesh_flag(mesh));
    let address = verdict.address.map(|it| it.to_string());
    let address = address.as_deref().unwrap_or("ADDRESS");

    let calls = rejecting.iter();
    FailingCalls {
        heading: format!("{workload} has called these services, which would reject its plain text"),
        calls: Vec::from_iter(calls.map(|it| format!("{} at port {}", it.service, it.port))),
        remedies: format!(
            "Run `ikadactl adopt start {service}` or `ikadactl adopt allow {service} {address} \
             --port {port}` first, or let the service leave first. To leave all the same, give \
             --force"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_enroll::lock_out::ServicePort;

    #[test]
    fn the_remedies_are_commands_for_the_only_service() {
        let remedies = |services: &[&str]| {
            let rejecting = services.iter().map(|service| ServicePort {
                service: (*service).to_owned(),
                port: 5432,
            });
            let verdict = LeaveVerdict {
                rejecting: rejecting.collect(),
                address: Some([192, 0, 2, 2].into()),
                called_by_name: Vec::new(),
            };
            failing_calls("web", "staging", &verdict).remedies
        };

        assert!(remedies(&["db"]).contains("adopt allow db --mesh staging 192.0.2.2 --port 5432`"));
        assert!(remedies(&["db", "cart"]).contains("adopt start SERVICE --mesh staging`"));
    }
}
