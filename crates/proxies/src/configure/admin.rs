//! The admin listener of a proxy and its certificate.
//!
//! Its version is that of the listener without certificate and key, with the addresses that the certificate is for: the same on every node, and
//! known without issuing anything. So a proxy that comes back, to this node or another, keeps what it has.

use crate::{Proxies, Proxy};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{DataSource, TransportSocket, data_source::Specifier, transport_socket::ConfigType},
        listener::v3::Listener,
    },
    extensions::transport_sockets::tls::v3::{DownstreamTlsContext, TlsCertificate},
};
use ikada_envoy::zone_proxy_addresses;
use ikada_model::{Dataplane, Resource};
use ikada_pki::PemPair;
use ikada_world::World;
use ikada_xds::{Encoded, content_hash, type_url};
use prost::Message;
use std::{sync::Arc, time::SystemTime};

fn is_admin_listener(resource: &ikada_xds::Resource) -> bool {
    resource.type_url == type_url::LISTENER && matches!(&*resource.name, "kuma:envoy:admin" | "system_envoy_admin")
}

fn inline(text: &str) -> Option<DataSource> {
    Some(DataSource { specifier: Some(Specifier::InlineString(text.to_owned())), ..Default::default() })
}

/// Puts the certificate into the TLS context of a transport socket. `None` when it has no place for one.
fn put_certificate(socket: &mut TransportSocket, pair: &PemPair) -> Option<()> {
    let Some(ConfigType::TypedConfig(any)) = &mut socket.config_type else { return None };
    let mut context = DownstreamTlsContext::decode(any.value.as_slice()).ok()?;
    let certificate = context.common_tls_context.as_mut()?.tls_certificates.first_mut()?;
    *certificate = TlsCertificate { certificate_chain: inline(&pair.cert_pem), private_key: inline(&pair.key_pem), ..Default::default() };
    any.value = context.encode_to_vec();
    Some(())
}

fn with_certificate(listener: &[u8], pair: &PemPair) -> Option<Vec<u8>> {
    let mut listener = Listener::decode(listener).ok()?;
    let sockets = listener.filter_chains.iter_mut().filter_map(|c| c.transport_socket.as_mut());
    let placed = sockets.filter_map(|s| put_certificate(s, pair)).count();
    (placed > 0).then(|| listener.encode_to_vec())
}

impl Proxies {
    /// The admin listener as it goes into a snapshot, in the place of the generated one. `None`: it is another listener.
    pub(crate) fn admin_listener(
        &self,
        world: &World,
        proxy: &Proxy,
        dataplane: &Resource,
        generated: &ikada_xds::Resource,
    ) -> Result<Option<Arc<Encoded>>, String> {
        if !is_admin_listener(generated) {
            return Ok(None);
        }
        let of_dataplane = dataplane.view::<Dataplane>().into_iter().flat_map(|d| [&d.networking.address, &d.networking.advertised_address]);
        let addresses: Vec<String> = of_dataplane.filter(|a| !a.is_empty()).chain(zone_proxy_addresses(dataplane)).cloned().collect();
        let mark = format!("admin1-{:016x}-{:016x}", generated.version, content_hash(addresses.iter().map(String::as_bytes)));
        let mut state = proxy.state.lock();
        if let Some(there) = state.admin.as_ref().filter(|e| e.has_mark(&mark)) {
            return Ok(Some(there.clone()));
        }
        let encoded = if state.resumes {
            // If it is wrong in this, it says so (`on_missing`).
            Encoded::held(&generated.name, generated.type_url, &mark)
        } else {
            let ca = self.configure.cas.admin(world)?;
            let pair = ca
                .admin_server_certificate(&addresses, SystemTime::now())
                .map_err(|e| format!("cannot issue the admin listener's certificate: {e}"))?;
            let body = with_certificate(&generated.body, &pair).ok_or("the admin listener has no place for a certificate")?;
            Encoded::marked(&ikada_xds::Resource { body: body.into(), ..generated.clone() }, &mark)
        };
        state.admin = Some(encoded.clone());
        Ok(Some(encoded))
    }
}
