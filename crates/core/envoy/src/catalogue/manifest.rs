//! Tells a sidecar all that its outbounds depend on apart from the pages.

use super::{GENERATOR, patches, rows::only};
use crate::{
    Generated,
    first_use::Surroundings,
    parts::transparent::{Transparent, own_ports},
    policies::{
        conf,
        outbound_rules::{Client, OutboundPolicies},
        proxy_patch,
    },
    view::ProxyView,
    wire::{resources::of_bytes, tls::Membership},
};
use ikada_first_use::catalogue::{MANIFEST, Manifest, TYPE_URL};
use ikada_model::{
    Kind,
    kinds::mesh_proxy_patch::{Conf, Modification},
    mesh::OutboundLabels,
};
use ikada_policy::Matched;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc};

/// The proxy and its mesh. Sidecars of other releases read this as JSON, so a field of it or of its
/// parts is never renamed, and a new one needs a default.
#[derive(Serialize, Deserialize)]
pub(super) struct Profile {
    pub(super) mesh_name: String,
    /// The spec of the Mesh, without its backends.
    pub(super) mesh: Value,
    pub(super) zone: String,
    pub(super) known_internal_cidrs: Vec<String>,
    pub(super) budget_bytes: usize,
    pub(super) budget_steps: usize,
    pub(super) has_unified_naming: bool,
    pub(super) has_ipv6: bool,
    pub(super) membership: Arc<Membership>,
    pub(super) client: Client,
    /// Those that cannot change an outbound are empty, so that errors have the right index.
    pub(super) modifications: Vec<Modification>,
    #[serde(flatten)]
    pub(super) mesh_labels: OutboundLabels,
    #[serde(default)]
    pub(super) missing_extensions: Vec<String>,
}

/// The manifest of a proxy with these finished resources. It is `None` if a patch needs all
/// outbounds to be generated together.
pub(crate) fn of(
    proxy: &ProxyView<'_>,
    (matched, said): (&Matched, &OutboundPolicies),
    around: &Surroundings,
    resources: &[Generated],
) -> Option<Generated> {
    if proxy_patch::has_template(proxy) {
        return None;
    }
    let patch = matched.of(Kind::MeshProxyPatch).single.as_ref();
    let modifications = patch.and_then(|rule| conf::read::<Conf>(&rule.conf).append_modifications);
    let settings = proxy.world.settings();
    let profile = Profile {
        mesh_name: proxy.mesh_name.to_owned(),
        mesh: mesh_without_backends(proxy)?,
        zone: settings.zone.clone(),
        known_internal_cidrs: settings.known_internal_cidrs.clone(),
        budget_bytes: settings.budget.bytes,
        budget_steps: settings.budget.steps,
        has_unified_naming: proxy.naming.unified,
        has_ipv6: proxy.ipv6,
        membership: proxy.membership.clone(),
        client: said.client.for_any_policy(proxy, matched),
        modifications: patches::for_sidecar(modifications.unwrap_or_default(), resources)?,
        mesh_labels: OutboundLabels::of(&proxy.world.mesh(proxy.mesh_name)?.labels),
        missing_extensions: proxy.context.metadata.missing_extensions.names(),
    };
    let text = |(ip, port)| Some(SocketAddr::new(ip, u16::try_from(port).ok()?).to_string());
    let manifest = Manifest {
        generator: GENERATOR.to_owned(),
        taken: own_ports(proxy).into_iter().filter_map(text).collect(),
        maps_to_ipv6: Transparent::of(proxy).ok()??.ipv6,
        secrets: around.secrets.iter().map(ToString::to_string).collect(),
        detour: serde_json::to_vec(&around.detour).ok()?,
        client: serde_json::to_vec(&profile).ok()?,
    };
    Some(of_bytes(TYPE_URL, MANIFEST, manifest.encode_to_vec()))
}

/// A backend can contain a key or a token. Outbounds need to know only whether one is enabled.
fn mesh_without_backends(proxy: &ProxyView<'_>) -> Option<Value> {
    let stored = proxy.world.mesh(proxy.mesh_name)?;
    let mut spec = only(stored.spec.value(), &["networking", "routing"]);
    if proxy.mtls().is_some() {
        let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca"}]});
        spec.insert("mtls".to_owned(), mtls);
    }
    Some(spec.into())
}
