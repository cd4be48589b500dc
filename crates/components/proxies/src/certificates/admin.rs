//! The admin listener of a proxy, and its certificate.
//!
//! The listener's version is made from the listener without certificate and key, and from the
//! addresses and the proxy that the certificate names. Every node can compute it without issuing
//! anything, so a proxy keeps its listener when it reconnects to any node.

use super::{CertificateError, Certificates, Holder};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{
            DataSource, TransportSocket, data_source::Specifier, transport_socket::ConfigType,
        },
        listener::v3::Listener,
    },
    extensions::transport_sockets::tls::v3::{DownstreamTlsContext, TlsCertificate},
};
use ikada_envoy::zone_proxy_addresses;
use ikada_message::message;
use ikada_model::{Dataplane, Resource};
use ikada_pki::{Ca, PemPair};
use ikada_world::World;
use ikada_xds::{Encoded, content_hash, type_url};
use prost::Message;
use std::sync::Arc;

pub(super) fn is_admin_listener(resource: &ikada_xds::Resource) -> bool {
    resource.type_url == type_url::LISTENER
        && matches!(&*resource.name, "kuma:envoy:admin" | "system_envoy_admin")
}

fn inline(text: &str) -> Option<DataSource> {
    Some(message!(DataSource {
        specifier: Some(Specifier::InlineString(text.to_owned())),
    }))
}

/// Puts the certificate into the TLS context of a transport socket. It returns `None` if the
/// context has no certificate to replace.
fn put_certificate(socket: &mut TransportSocket, pair: &PemPair) -> Option<()> {
    let Some(ConfigType::TypedConfig(any)) = &mut socket.config_type else {
        return None;
    };
    let mut context = DownstreamTlsContext::decode(any.value.as_slice()).ok()?;
    let certificate = context
        .common_tls_context
        .as_mut()?
        .tls_certificates
        .first_mut()?;
    *certificate = message!(TlsCertificate {
        certificate_chain: inline(&pair.cert_pem),
        private_key: inline(&pair.key_pem),
    });
    any.value = context.encode_to_vec();
    Some(())
}

fn with_certificate(listener: &[u8], pair: &PemPair) -> Option<Vec<u8>> {
    let mut listener = Listener::decode(listener).ok()?;
    let sockets = listener
        .filter_chains
        .iter_mut()
        .filter_map(|c| c.transport_socket.as_mut());
    let placed = sockets.filter_map(|s| put_certificate(s, pair)).count();
    (placed > 0).then(|| listener.encode_to_vec())
}

impl Certificates {
    /// Returns the admin listener that replaces the generated one in a snapshot.
    pub(super) fn admin_listener(
        &self,
        world: &World,
        holder: &Holder,
        resource: &Resource,
        generated: &ikada_xds::Resource,
    ) -> Result<Arc<Encoded>, CertificateError> {
        let of_dataplane = resource
            .view::<Dataplane>()
            .into_iter()
            .flat_map(|d| [&d.networking.address, &d.networking.advertised_address]);
        let mut names: Vec<String> = of_dataplane
            .filter(|a| !a.is_empty())
            .chain(zone_proxy_addresses(resource))
            .cloned()
            .collect();
        names.push(Ca::admin_identity(
            resource.kind().name(),
            resource.mesh(),
            resource.name(),
        ));
        let version = format!(
            "admin1-{:016x}-{:016x}",
            generated.version,
            content_hash(names.iter().map(String::as_bytes))
        );
        let mut state = holder.state.lock();
        if let Some(current) = state
            .admin_listener
            .as_ref()
            .filter(|listener| listener.has_mark(&version))
        {
            return Ok(current.clone());
        }
        let encoded = if state.keeps_admin_listener {
            // If the proxy has another version, the stream calls `Holder::forget_missing`.
            Encoded::held(&generated.name, generated.type_url, &version)
        } else {
            let pair = self
                .cas
                .admin(world)?
                .0
                .admin_server_certificate(&names)
                .map_err(CertificateError::IssueAdmin)?;
            let body = with_certificate(&generated.body, &pair)
                .ok_or(CertificateError::AdminWithoutTls)?;
            Encoded::marked(
                &ikada_xds::Resource {
                    body: body.into(),
                    ..generated.clone()
                },
                &version,
            )
        };
        Ok(state.admin_listener.insert(encoded).clone())
    }
}
