//! Findings about a Kubernetes cluster. Every node calls the API server for its webhooks, and only
//! the leader reads the Pods and the resources.

use crate::ClusterFacts;
use ikada_api_types::{
    cause::Cause,
    check::{
        CheckReport, Finding,
        Severity::{Critical, Warning},
        Topic,
    },
    kubernetes::{
        KubernetesFacts, PlainTextService, PodProblem, Refused, SourceFacts, TakeoverFacts,
        TakeoverStage,
    },
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most findings of one cause that a node sends.
const MOST: usize = 10 * CheckReport::LISTED;
const MAX_REASON_CHARS: usize = 500;
/// How the leader's finding begins while Kuma serves the zone.
const PASSIVE: &str = "Ikada is passive";

/// A member's part of the check.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KubernetesReport {
    /// It leads, so its findings cover the cluster.
    pub(super) is_of_leader: bool,
    pub(super) findings: Vec<Finding>,
    pub(super) notes: Vec<String>,
}

/// The findings of one node. One without a subject is about the node itself.
pub fn of_kubernetes(facts: KubernetesFacts) -> KubernetesReport {
    let mut findings = Vec::from_iter(facts.unreachable.map(|error| {
        let message =
            format!("{error}. Running proxies are still served, but new Pods cannot start");
        Cause::KubernetesUnreachable.finding(
            Critical,
            "",
            message,
            "Start the API server, or check this node's route to it and its credential.",
        )
    }));
    findings.extend(facts.source.iter().flat_map(of_source));
    KubernetesReport {
        is_of_leader: facts.source.is_some(),
        findings,
        notes: Vec::from_iter(facts.source.as_ref().and_then(note_on_ignored_services)),
    }
}

/// It is no finding, because the annotation is how a Service is meant to be exempted.
fn note_on_ignored_services(source: &SourceFacts) -> Option<String> {
    let services: Vec<String> = source
        .ignored_plain_text
        .iter()
        .map(|it| PlainTextService::subject(&it.namespace, &it.name))
        .collect();
    (!services.is_empty()).then(|| {
        format!(
            "These Services are called in plain text although their mesh forbids that, because \
             they have the annotation kuma.io/ignore: {}.",
            named(&services)
        )
    })
}

/// The notes of the leader, whichever member that is.
pub fn notes_on_kubernetes(cluster: &ClusterFacts) -> Vec<String> {
    let others = cluster.others.values().map(|member| &member.report);
    let reports = others.chain([&cluster.own]);
    reports
        .filter_map(|report| report.kubernetes.as_ref())
        .flat_map(|report| report.notes.clone())
        .collect()
}

/// The finding when no report is the leader's.
pub fn unknown_kubernetes() -> Finding {
    let message = "no leader has reported, so Pods and custom resources were not checked";
    Cause::KubernetesUnknown.finding(
        Warning,
        "cluster",
        message,
        "Restore the quorum, and run the check again.",
    )
}

/// A passive installation has no proxies and no global, so it can say nothing about them.
pub fn without_kumas_topics(mut report: CheckReport, findings: &[Finding]) -> CheckReport {
    let is_passive = findings
        .iter()
        .any(|it| it.topic == Topic::Kubernetes && it.message.starts_with(PASSIVE));
    if !is_passive {
        return report;
    }

    report
        .checks
        .retain(|check| !matches!(check.topic, Topic::Zones | Topic::Proxies));
    let statuses = report.checks.iter().map(|check| check.status);

    CheckReport {
        status: statuses.max().unwrap_or(Warning),
        zone_paths: Vec::new(),
        incidents: Vec::new(),
        notes: vec!["Zones and proxies were not checked, because Kuma serves them.".to_owned()],
        ..report
    }
}

fn of_source(source: &SourceFacts) -> Vec<Finding> {
    let mut all = Vec::new();
    if let Some(first) = source.incomplete.first() {
        let message = format!(
            "{} lists of the API server are not current, so changes are missed and not all was \
             checked. {first}",
            source.incomplete.len()
        );
        let fix = "Wait if the node has just started. Otherwise check the API server, the CRDs \
                   and the roles of the control plane's service account.";
        all.push(Cause::KubernetesUnknown.finding(Warning, "cluster", message, fix));
    }
    if let Some(why) = &source.held {
        let fix = "Connect the control plane to its own cluster, or confirm the new one as the \
                   message says.";
        all.push(Cause::KubernetesHeld.finding(Critical, "cluster", why, fix));
    }
    all.extend(source.takeover.as_ref().map(of_takeover));
    all.extend(source.refused.iter().take(MOST).map(rejection));
    all.extend(source.gateway_api.iter().take(MOST).map(of_gateway_api));
    all.extend(source.plain_text.iter().take(MOST).map(of_plain_text));
    for is_missing in [true, false] {
        let mut workloads = BTreeMap::<_, Vec<_>>::new();
        for pod in source
            .pods
            .iter()
            .filter(|pod| pod.outdated.is_none() == is_missing)
        {
            workloads
                .entry((&pod.namespace, &pod.workload))
                .or_default()
                .push(pod);
        }
        all.extend(
            workloads
                .values()
                .take(MOST)
                .filter_map(|pods| Some(of_workload(pods.first()?, pods.len()))),
        );
    }
    all
}

fn of_plain_text(
    PlainTextService {
        namespace,
        name,
        mesh,
    }: &PlainTextService,
) -> Finding {
    let message = format!(
        "calls to its Pods without a sidecar pass through in plain text, and no permission \
         applies to them, although mesh {mesh:?} has strict mTLS"
    );
    let fix = format!(
        "Recreate those Pods with a sidecar, or accept it with `kubectl -n {namespace} annotate \
         service {name} kuma.io/ignore=true`. The label `ikada.io/plain-text: forbidden` of the \
         Mesh makes such calls fail, if the Service has a ClusterIP and the mesh has \
         `meshServices.mode: Exclusive`."
    );
    let subject = PlainTextService::subject(namespace, name);
    Cause::ServicePlainText.finding(Warning, subject, message, fix)
}

/// The first objects, and the number of the others.
fn named(objects: &[String]) -> String {
    ikada_traffic::first_names(objects, CheckReport::LISTED)
}

fn of_takeover(takeover: &TakeoverFacts) -> Finding {
    let TakeoverFacts {
        namespace,
        service,
        stage,
    } = takeover;
    let subject = format!("service/{service} in {namespace}");
    let blocked =
        |message: &str, fix: &str| Cause::TakeoverBlocked.finding(Critical, &subject, message, fix);
    let unfinished = |message: &str, fix: &str| {
        Cause::TakeoverUnfinished.finding(Warning, &subject, message, fix)
    };
    match stage {
        TakeoverStage::Passive(None) => unfinished(
            &format!("{PASSIVE}, has read the cluster and is ready for the switch"),
            "Run `ikadactl takeover compare` and `ikadactl takeover switch`, or uninstall Ikada.",
        ),
        TakeoverStage::Passive(Some(why)) => blocked(
            &format!("{PASSIVE}, and not ready for the switch, because {why}"),
            "Wait if the node has just started. Otherwise correct that, or uninstall Ikada.",
        ),
        TakeoverStage::KumaRuns => blocked(
            "Kuma's control plane runs, so Ikada writes no custom resource and no gateway",
            "Scale Kuma's Deployment to zero, or uninstall Ikada.",
        ),
        TakeoverStage::Waiting(why) => blocked(
            &format!(
                "Ikada does not take over yet, because {why}. If Kuma has stopped, its proxies \
                 have no control plane, and Pods cannot be created"
            ),
            "Wait if the node has just started. Otherwise correct that, or go back to Kuma.",
        ),
        TakeoverStage::Moving(workloads) if workloads.is_empty() => unfinished(
            "no proxy dials Kuma's name any more, so Kuma can be uninstalled",
            "Run `ikadactl takeover finish`, uninstall Kuma, and turn takeover.enabled off.",
        ),
        TakeoverStage::Moving(workloads) => unfinished(
            &format!(
                "Kuma must stay installed, because these dial its name: {}",
                named(workloads)
            ),
            "Restart the workloads, annotate each gateway's Deployment with \
             ikada.io/replace-proxies=true, and scale Kuma's ingress and egress to zero.",
        ),
        TakeoverStage::Returning(workloads) if workloads.is_empty() => unfinished(
            "every proxy dials Kuma's name, so Ikada can be uninstalled",
            "Uninstall Ikada, give Kuma's Service its selector, and scale Kuma up.",
        ),
        TakeoverStage::Returning(workloads) => unfinished(
            &format!(
                "Ikada must stay installed, because these dial its name: {}",
                named(workloads)
            ),
            "Restart the workloads, and scale Ikada's ingress and egress to zero.",
        ),
    }
}

fn rejection(object: &Refused) -> Finding {
    let effect = "it was rejected, and its last accepted version stays, if it has one";
    of_object(Cause::ObjectRejected, effect, object)
}

fn of_gateway_api(object: &Refused) -> Finding {
    let effect = "it does not work as it is written";
    of_object(Cause::GatewayApiProblem, effect, object)
}

fn of_object(
    cause: Cause,
    effect: &str,
    Refused {
        kind,
        namespace,
        name,
        reason,
    }: &Refused,
) -> Finding {
    let (subject, scope) = if namespace.is_empty() {
        (format!("{kind} {name}"), String::new())
    } else {
        (
            format!("{kind} {namespace}/{name}"),
            format!(" -n {namespace}"),
        )
    };
    let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
    let fix = format!(
        "Correct it with `kubectl{scope} edit {} {name}`, or delete it.",
        kind.to_lowercase()
    );
    cause.finding(Warning, subject, format!("{effect}: {reason}"), fix)
}

fn of_workload(
    PodProblem {
        namespace,
        workload,
        pod,
        outdated,
    }: &PodProblem,
    count: usize,
) -> Finding {
    let subject = format!("{workload} in {namespace}");
    let pods = if count == 1 {
        format!("the Pod {pod} has")
    } else {
        format!("{count} Pods, such as {pod}, have")
    };
    let fix = if ["deployment/", "statefulset/", "daemonset/"]
        .iter()
        .any(|kind| workload.starts_with(kind))
    {
        format!("Replace its Pods with `kubectl -n {namespace} rollout restart {workload}`.")
    } else {
        "Delete its Pods and create them again.".to_owned()
    };
    match outdated {
        Some(why) => Cause::SidecarOutdated.finding(
            Warning,
            subject,
            format!("{pods} an outdated sidecar: {why}"),
            fix,
        ),
        None => {
            let message = format!(
                "{pods} no sidecar although injection is on, so that traffic has no mTLS and no \
                 policies"
            );
            Cause::SidecarMissing.finding(Warning, subject, message, fix)
        }
    }
}
