//! `takeover finish`: checks that nothing depends on Kuma's programs, deletes its internal state,
//! and keeps the other objects of its release.

use super::{
    cluster::{Cluster, Pod, Service},
    kuma::Kuma,
    leftovers,
    release::Release,
};
use crate::{
    base::{consent::NOTHING_CHANGED, output},
    migrate::section,
};
use anyhow::{Result, bail, ensure};
use ikada_api_types::kubernetes::TakeoverFacts;
use ikada_k8s_resources::{CONTROL_PLANE_URL, PROXY_CONTAINERS};
use ikada_model::url::RequestUri;

/// A Pod that is being deleted counts, because its proxy still drains.
fn dials(pod: &Pod, service: &str) -> bool {
    let is_of_service = |url: RequestUri<'_>| url.host.split('.').next() == Some(service);
    let containers = pod.spec.init_containers.iter().chain(&pod.spec.containers);
    !matches!(pod.status.phase.as_str(), "Succeeded" | "Failed")
        && containers
            .filter(|container| PROXY_CONTAINERS.contains(&container.name.as_str()))
            .flat_map(|container| &container.env)
            .filter(|variable| variable.name == CONTROL_PLANE_URL)
            .any(|variable| RequestUri::parse(&variable.value).is_some_and(is_of_service))
}

pub async fn run(cluster: &Cluster, kuma: &Kuma, is_dry_run: bool) -> Result<()> {
    let service = kuma.service_name();
    let app = kuma.service().and_then(|it| it.spec.selector.get("app"));
    ensure!(
        kuma.deployment.spec.replicas == 0 && app.is_some_and(|app| app == "ikada-control-plane"),
        "Ikada has not taken over from Kuma: see `ikadactl check`"
    );
    let is_passive = |service: &Service| {
        service
            .metadata
            .annotations
            .contains_key(TakeoverFacts::PASSIVE)
    };
    ensure!(
        !kuma.services.iter().any(is_passive),
        "Ikada has no webhooks yet: upgrade its release with --set takeover.passive=false"
    );

    let pods: Vec<String> = cluster
        .list_all::<Pod>("pods")?
        .iter()
        .filter(|pod| dials(pod, &service))
        .map(|pod| format!("{}/{}", pod.metadata.namespace, pod.metadata.name))
        .collect();
    if !pods.is_empty() {
        let title = format!("These Pods dial the Service {service}");
        output::write(section(&title, &pods, usize::MAX).as_bytes())?;
        bail!("Kuma must stay installed until these Pods are gone");
    }

    let release = Release::of(cluster, kuma)?;
    let deleted = leftovers::delete(cluster, is_dry_run).await?;
    if is_dry_run {
        let kept = release.map(|it| it.in_use(kuma)).unwrap_or_default();
        return output::line(&format!(
            "No Pod dials Kuma's Service.\n{}{}\n{NOTHING_CHANGED}",
            section("Would delete what only Kuma used", &deleted, usize::MAX),
            section("These would leave the release, and stay", &kept, usize::MAX)
        ));
    }
    output::write(section("Deleted what only Kuma used", &deleted, usize::MAX).as_bytes())?;

    let Some(release) = release else {
        return output::line(
            "No Pod dials Kuma's Service, and Kuma has no Helm release. Delete its webhook \
             configurations, and then its Deployments, Services and roles by name. Keep its \
             CRDs, its Secrets and the namespace.",
        );
    };
    let kept = release.in_use(kuma);
    if !kept.is_empty() {
        cluster.replace(&release.without_objects_in_use(kuma)?)?;
    }
    output::line(&format!(
        "No Pod dials Kuma's Service.\n{}\nNow run: helm uninstall {} -n {} --no-hooks",
        section(
            "These have left the release, and will stay",
            &kept,
            usize::MAX
        ),
        release.name,
        cluster.namespace
    ))
}
