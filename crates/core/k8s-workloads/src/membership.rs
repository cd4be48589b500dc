//! Decides from the Pods of a Service whether sidecars take the calls to it.
//!
//! A sidecar can send a call only to another sidecar. While some Pods have none, it leaves the
//! calls to kube-proxy if every Pod accepts them that way. Otherwise only the Pods with a sidecar
//! get them, from the moment that one is ready. With strict mTLS that stays so while the Service
//! has a Pod with a sidecar, even if none is ready.

use crate::{
    inbounds,
    meshes::MeshSummary,
    objects::{EndpointSlice, Meta, Pod, Service},
};
use ikada_k8s_annotations::{
    EGRESS, GATEWAY, IGNORE, INGRESS, INJECTED, INJECTION, MESH, gateway_kind,
};
use ikada_model::mesh::MeshServicesMode;
use std::collections::BTreeMap;

/// How the clients in the mesh reach a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It has no MeshService, and calls pass through.
    Outside,
    /// Calls to its ClusterIPs pass through. Its MeshService has no address, and still serves
    /// gateways, routes and other zones.
    Bypassed,
    Inside,
}

/// What is behind a Service.
pub(crate) struct Members<'a> {
    service: &'a Service,
    namespace: Option<&'a Meta>,
    pub mesh: &'a str,
    /// The Pods that have a sidecar of that mesh.
    pub with_sidecar: Vec<&'a Pod>,
    without_sidecar: Vec<&'a Pod>,
    /// Some endpoints are not Pods.
    has_other_endpoints: bool,
    /// All its Pods are gateways, which have no inbounds.
    is_of_gateway: bool,
    /// Sidecars have taken its calls until now.
    pub was_inside: bool,
    /// It is in the namespace of the control plane, whose own Pods have no sidecar.
    pub is_of_system: bool,
}

impl Pod {
    fn is_gateway(&self) -> bool {
        gateway_kind(&self.meta.annotations).is_some()
    }

    fn is_zone_proxy(&self) -> bool {
        INGRESS.is_on(&self.meta.annotations) || EGRESS.is_on(&self.meta.annotations)
    }
}

/// The mesh of an object in a namespace.
pub(crate) fn mesh_of<'a>(namespace: Option<&'a Meta>, object: &'a Meta) -> &'a str {
    object
        .mesh()
        .or_else(|| namespace?.mesh())
        .unwrap_or("default")
}

impl<'a> Members<'a> {
    pub fn of(
        service: &'a Service,
        slices: &[&'a EndpointSlice],
        namespace: Option<&'a Meta>,
        pods: &'a BTreeMap<String, Pod>,
    ) -> Members<'a> {
        let has_selector = !service.selector.is_empty();
        let mut all: Vec<&Pod> = if has_selector {
            let selected = pods.values().filter(|pod| service.matches(pod, &[]));
            selected.collect()
        } else {
            let named = slices.iter().flat_map(|slice| slice.pods());
            named.filter_map(|(name, _)| pods.get(name)).collect()
        };
        all.retain(|pod| !pod.has_ended);
        let is_of_gateway = !all.is_empty() && all.iter().all(|pod| pod.is_gateway());
        all.retain(|pod| !pod.is_gateway());
        let (mut with_sidecar, without_sidecar): (Vec<&Pod>, Vec<&Pod>) = all
            .into_iter()
            .partition(|pod| INJECTED.is_on(&pod.meta.annotations) && !pod.is_zone_proxy());

        let mesh_of_pod = |pod: &'a Pod| mesh_of(namespace, &pod.meta);
        let usual = mesh_of(namespace, &service.meta);
        let keeps_usual = service.meta.mesh().is_some()
            || with_sidecar.iter().any(|pod| mesh_of_pod(pod) == usual);
        let first = with_sidecar.first().filter(|_| !keeps_usual);
        let mesh = first.map_or(usual, |pod| mesh_of_pod(pod));
        with_sidecar.retain(|pod| mesh_of_pod(pod) == mesh);

        let mut endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
        Members {
            service,
            namespace,
            mesh,
            with_sidecar,
            without_sidecar,
            has_other_endpoints: !has_selector && endpoints.any(|endpoint| endpoint.pod.is_none()),
            is_of_gateway,
            was_inside: false,
            is_of_system: false,
        }
    }

    /// Whether the mesh leaves the Service alone, whatever its Pods are.
    pub fn is_exempt(&self) -> bool {
        let annotations = &self.service.meta.annotations;
        matches!(IGNORE.get(annotations), Ok(Some(true)))
            || GATEWAY.is_set(annotations)
            || self.is_of_gateway
            || self.service.cluster_ips.is_empty()
    }

    fn names_its_mesh(&self) -> bool {
        MESH.is_set(&self.service.meta.labels)
    }

    fn is_serving(&self, pod: &Pod) -> bool {
        let mut ports = self.service.ports.iter();
        !pod.address.is_empty() && ports.any(|port| inbounds::is_ready(pod, self.service, port))
    }

    pub fn has_ready_sidecar(&self) -> bool {
        self.with_sidecar.iter().any(|pod| self.is_serving(pod))
    }

    fn serves_without_sidecar(&self) -> bool {
        self.has_other_endpoints || self.without_sidecar.iter().any(|pod| self.is_serving(pod))
    }

    pub fn standing(&self, mesh: MeshSummary) -> Standing {
        let has_sidecars = !self.with_sidecar.is_empty();
        let is_forbidden = mesh.is_strict && mesh.forbids_plain_text && self.could_have_sidecars();
        if self.is_exempt() || self.has_other_endpoints && !has_sidecars && !is_forbidden {
            return Standing::Outside;
        }
        let stays_inside = has_sidecars && self.was_inside;
        if mesh.is_strict && (self.names_its_mesh() || is_forbidden || stays_inside) {
            return Standing::Inside;
        }
        if !has_sidecars {
            // Without Pods, the labels say what the first one will be.
            let is_injected = self.namespace.is_some_and(|it| INJECTION.is_on(&it.labels));
            let expects_sidecars = is_injected || self.names_its_mesh();
            return if expects_sidecars && self.without_sidecar.is_empty() {
                Standing::Inside
            } else {
                Standing::Outside
            };
        }
        let avoids_passthrough = mesh.is_strict || mesh.blocks_passthrough || self.names_its_mesh();
        // Each Pod of a headless Service has a MeshService of its own.
        if self.service.is_headless()
            || !self.serves_without_sidecar()
            || avoids_passthrough && self.has_ready_sidecar()
        {
            Standing::Inside
        } else {
            Standing::Bypassed
        }
    }

    /// Only a namespace with the label can have sidecars. Kuma's chart turns it off for its own.
    fn could_have_sidecars(&self) -> bool {
        let is_labelled = self.namespace.is_some_and(|it| match self.is_of_system {
            true => INJECTION.is_on(&it.labels),
            false => INJECTION.is_set(&it.labels),
        });
        !self.with_sidecar.is_empty() || self.names_its_mesh() || is_labelled
    }

    /// Whether the clients of a strict mesh call some of its Pods in plain text.
    pub fn gets_plain_text(&self, mesh: MeshSummary) -> bool {
        mesh.is_strict
            && self.lacking().is_some()
            && !self.is_exempt()
            && self.could_have_sidecars()
            && self.passes_through(mesh)
    }

    /// Whether its annotation [`IGNORE`] exempts it from a mesh that forbids plain text.
    pub fn evades_forbidden_plain_text(&self, mesh: MeshSummary) -> bool {
        mesh.is_strict
            && mesh.forbids_plain_text
            && IGNORE.is_on(&self.service.meta.annotations)
            && self.lacking().is_some()
            && self.could_have_sidecars()
    }

    /// Whether calls can reach its Pods without a sidecar. If it has no Pod with one, only a
    /// MeshService that all clients get can stop them.
    fn passes_through(&self, mesh: MeshSummary) -> bool {
        let lacks_mesh_service = matches!(
            mesh.mode,
            MeshServicesMode::Disabled | MeshServicesMode::ReachableBackends
        );
        self.standing(mesh) != Standing::Inside
            || self.service.is_headless()
            || lacks_mesh_service && self.with_sidecar.is_empty()
    }

    /// Names what lacks a sidecar. A Pod's owner stands for it, so that a rollout gives one Event.
    fn lacking(&self) -> Option<String> {
        let serving = self.without_sidecar.iter().find(|pod| self.is_serving(pod));
        let Some(pod) = serving.or(self.without_sidecar.first()) else {
            let other = "an endpoint that is not a Pod";
            return self.has_other_endpoints.then(|| other.to_owned());
        };
        Some(match &pod.owner {
            Some(owner) => format!("a Pod of the {} {}", owner.kind, owner.name),
            None => format!("the Pod {}", pod.meta.name),
        })
    }

    /// Says what becomes of the calls, if Pods without a sidecar change that.
    pub fn warning(&self, mesh: MeshSummary) -> Option<String> {
        let lacking = self.lacking().filter(|_| !self.is_exempt())?;
        let name = self.mesh;
        let standing = self.standing(mesh);
        let passes = self.passes_through(mesh);
        let consequence = if !self.could_have_sidecars() {
            return None;
        } else if !passes && (self.serves_without_sidecar() || self.with_sidecar.is_empty()) {
            format!("it gets no calls from mesh {name:?}. Recreate it with a sidecar")
        } else if passes && mesh.is_strict {
            format!(
                "its clients call it in plain text, although mesh {name:?} has strict mTLS. \
                 Recreate it with a sidecar, or annotate the Service with {IGNORE}: \"true\" if \
                 none of its Pods should have one. The label {MESH}: {name} on a Service with a \
                 ClusterIP makes such calls fail"
            )
        } else if passes && mesh.blocks_passthrough {
            format!(
                "calls to it pass through the clients' sidecars, which mesh {name:?} may block. \
                 Recreate it with a sidecar, or allow it in a MeshPassthrough"
            )
        } else if standing == Standing::Bypassed {
            "calls to all Pods of this Service pass through, without mTLS and without the \
             clients' policies. This ends when all its ready Pods have a sidecar"
                .to_owned()
        } else {
            return None;
        };
        Some(format!("{lacking} has no sidecar, so {consequence}"))
    }
}
