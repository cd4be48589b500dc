//! What a node has in place of Kubernetes without the cargo feature `kubernetes`.

use ikada_world::World;

/// It has no values, because such a node never connects to Kubernetes.
pub(super) enum KubernetesRuntime {}

impl KubernetesRuntime {
    pub(super) fn is_store_complete(&self, _: &World) -> bool {
        match *self {}
    }

    pub(super) fn may_kuma_run(&self) -> bool {
        match *self {}
    }
}
