//! What a takeover from Kuma changes in the translation.
//!
//! On the way back, Kuma serves the cluster's objects before its controllers have started. They
//! then delete before they create, and roll out any change of a MeshGatewayInstance. So a takeover
//! rewrites as little of Kuma's output as it can, and writes the rest in a form that Kuma serves.

use crate::{Id, Input, Type, instances::GATEWAY_NAME, object::Content};

/// An annotation of a gateway's Deployment that lets the leader replace Kuma's Pods.
pub const REPLACE_PROXIES: &str = "ikada.io/replace-proxies";

/// Whether Kuma may become the cluster's control plane again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverMode {
    /// There is no takeover, or it has ended.
    Off,
    /// Kuma is still installed.
    Forward,
    /// The operator prepares the way back.
    Reverse,
}

impl TakeoverMode {
    pub(crate) fn is_on(self) -> bool {
        self != TakeoverMode::Off
    }
}

/// Whether the MeshGatewayInstance of a Gateway keeps the templates that Kuma has given it.
pub(crate) fn keeps_kumas_templates(input: Input<'_>, gateway: &Id) -> bool {
    if !input.takeover.is_on() {
        return false;
    }
    let instance = input.objects.content(&gateway.with_type(Type::Instance));
    let Some(Content::Instance(spec)) = instance else {
        return false;
    };
    let deployment = input.objects.get(&gateway.with_type(Type::Deployment));
    spec.pod_template.metadata.label(GATEWAY_NAME).is_none()
        && deployment.is_none_or(|it| it.metadata.annotation(REPLACE_PROXIES) != Some("true"))
}
