//! Detects the identities, tokens and CAs that an upgrade affects.

use super::{
    AffectedItem,
    UpgradeImpact::{Broken, Changed},
    kubernetes::is_from_kubernetes,
};
use ikada_model::{
    Dataplane, Key, Kind, Labels, Mesh, Resource,
    kinds::{
        mesh::external_ca::ExternalConf,
        mesh_identity::{MeshIdentity, issuing_specs},
    },
    labels::{self, Setter, interpreted::is_chosen_by_pod},
};
use ikada_world::World;

pub(super) fn is_used(world: &World) -> bool {
    world.list(Kind::MeshIdentity).next().is_some()
}

pub(super) fn unproved_labels(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for identity in world.list(Kind::MeshIdentity) {
        let specs = issuing_specs(identity);
        let mut chosen = None;
        if is_from_kubernetes(identity) {
            chosen = specs
                .iter()
                .find_map(|spec| chosen_by_pod(spec, &example_pod(spec)));
        }

        for proxy in world.list_in(Kind::Dataplane, identity.mesh()) {
            if is_from_kubernetes(proxy) {
                chosen = chosen.or_else(|| {
                    specs
                        .iter()
                        .find_map(|spec| chosen_by_pod(spec, &proxy.labels))
                });
            } else if let Some(needed) = specs.iter().find_map(|spec| needed_in_token(spec, proxy))
            {
                let message = format!(
                    "if it has tags, labels or a workload, it must list {needed} for the \
                     MeshIdentity {:?}",
                    identity.name()
                );
                found.push(Changed.on(format!("the token of {}", proxy.key), message));
            }
        }

        if let Some(label) = chosen {
            let message = format!(
                "its Pods get no configuration, because any namespace can set the label {label}"
            );
            found.push(Broken.on(&identity.key, message));
        }
    }
    found
}

/// The labels of a Pod that the identity would select and name, if it is for Pods at all.
fn example_pod(spec: &MeshIdentity) -> Labels {
    let pattern = spec.pattern();
    let quoted_in_path = pattern.split(['"', '`']).skip(1).step_by(2);
    let of_every_pod = [
        labels::MESH,
        labels::ZONE,
        labels::NAMESPACE,
        labels::SERVICE_ACCOUNT,
        labels::WORKLOAD,
    ];
    let mut pod: Labels = quoted_in_path
        .chain(of_every_pod)
        .map(|name| (name.to_owned(), "example".to_owned()))
        .collect();

    if let Some(selector) = spec.selector.as_ref().and_then(|it| it.dataplane.as_ref()) {
        pod.extend(selector.match_labels.clone());
    }
    pod.insert(labels::ENV.to_owned(), "kubernetes".to_owned());
    pod
}

/// A label by which a Pod could take the identity of another namespace.
fn chosen_by_pod(spec: &MeshIdentity, pod: &Labels) -> Option<String> {
    let (name, _) = spec
        .deciding_labels(pod)
        .into_iter()
        .find(|(name, _)| is_chosen_by_pod(name))?;
    (!spec.separates_namespaces(pod)).then(|| name.to_owned())
}

/// The labels that a token for the proxy's service does not prove. Tokens are not stored, so the
/// proxy's token may list them already.
fn needed_in_token(spec: &MeshIdentity, proxy: &Resource) -> Option<String> {
    let services = proxy.view::<Dataplane>()?.services();
    let needed: Vec<String> = spec
        .deciding_labels(&proxy.labels)
        .into_iter()
        .filter(|(name, _)| *name != labels::WORKLOAD || !spec.names_workload())
        .filter(|(name, value)| match Setter::of(name, value) {
            Setter::ControlPlane => false,
            Setter::Writer => !services.contains(*value),
            _ => true,
        })
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    (!needed.is_empty()).then(|| needed.join(", "))
}

fn external_cas(world: &World) -> Vec<(&Key, ExternalConf)> {
    let mut all = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        let mtls = mesh.view::<Mesh>().and_then(|spec| spec.mtls.as_ref());
        let backends = mtls.into_iter().flat_map(|mtls| &mtls.backends);
        all.extend(backends.filter_map(|backend| Some((&mesh.key, backend.external_conf()?))));
    }
    for identity in world.list(Kind::MeshIdentity) {
        let backend = identity
            .view::<MeshIdentity>()
            .and_then(MeshIdentity::external);
        all.extend(backend.and_then(|backend| Some((&identity.key, backend.external_conf()?))));
    }
    all
}

/// The resources that a team could write with 0.3.0, and that now need an administrator.
pub(super) fn privileged_resources(world: &World) -> Vec<AffectedItem> {
    let cas = external_cas(world)
        .into_iter()
        .filter(|(_, conf)| conf.node_use().needs_administrator())
        .map(|(key, _)| Changed.on(key, "its CA names an address, or uses a node's credentials"));
    let proxies = world
        .list(Kind::Dataplane)
        .filter(|proxy| !is_from_kubernetes(proxy))
        .filter(|proxy| {
            !proxy.namespace().is_empty() || proxy.label(labels::SERVICE_ACCOUNT).is_some()
        })
        .map(|proxy| Changed.on(&proxy.key, "it is no Pod, but has the labels of one"));
    cas.chain(proxies).collect()
}

pub(super) fn vault_trials(world: &World) -> Vec<AffectedItem> {
    external_cas(world)
        .into_iter()
        .filter(
            |(_, conf)| matches!(conf, ExternalConf::Vault(vault) if vault.intermediate.is_none()),
        )
        .map(|(key, _)| Changed.on(key, "its Vault role regularly issues a trial certificate"))
        .collect()
}
