//! The CAs by which a gateway's listeners verify their clients.

use super::certificates::{CertificateError, MOST_CHECKED, STEPS_OF_CHECK, read_pem};
use crate::{
    CredentialsFlaw, Read,
    context::{Generated, type_urls},
    view::ProxyView,
    wire::{proto::inline, resources::encoded},
};
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::{
    CertificateValidationContext, Secret, certificate_validation_context::TrustChainVerification,
    secret,
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource,
    kinds::mesh_gateway::{DataSource, FrontendValidation, FrontendValidationMode, MeshGateway},
};
use ikada_pki::bundle_pem;
use ikada_policy::{ListenerKey, budget};
use ikada_world::World;
use std::sync::Arc;

/// The start of the names of these secrets.
pub const CLIENT_CA_PREFIX: &str = "client_ca:";

/// The certificates of a source, without any key that is stored beside them.
pub(super) fn load<'w>(
    source: &DataSource,
    find_secret: impl Fn(&str) -> Option<&'w Arc<Resource>>,
) -> Result<String, CertificateError> {
    Ok(bundle_pem(&read_pem(source, find_secret)?)?)
}

/// The certificates of the usable sources, if there are any.
pub(super) fn bundle(proxy: &ProxyView<'_>, sources: &[DataSource]) -> Option<String> {
    let usable = sources.iter().filter_map(|source| {
        let found = load(source, |name| {
            proxy.world.reader.read(Read::Secret(name.into()));
            proxy.world.find(Kind::Secret, proxy.mesh_name, name)
        });
        budget::for_kind(Kind::MeshGateway, || budget::steps(STEPS_OF_CHECK));
        found.ok().inspect(|pem| budget::bytes(2 * pem.len()))
    });
    Some(usable.collect::<String>()).filter(|pem| !pem.is_empty())
}

/// The secret with the usable CAs of a listener. Without any, no certificate is valid: the
/// gateway's last configuration may have accepted all.
pub(super) fn secret(
    proxy: &ProxyView<'_>,
    listener: &ListenerKey,
    conf: &FrontendValidation,
) -> Generated {
    let mut context = CertificateValidationContext::default();
    match bundle(proxy, &conf.ca_certificate_refs) {
        Some(pem) => context.trusted_ca = inline(&pem),
        None => context.verify_certificate_hash = vec!["0".repeat(64)],
    }
    if conf.mode == FrontendValidationMode::AllowInsecureFallback {
        context.trust_chain_verification = TrustChainVerification::AcceptUntrusted as i32;
        // With a hash, Envoy would require a certificate.
        context.verify_certificate_hash.clear();
    }
    let name = format!(
        "{CLIENT_CA_PREFIX}{}:{}",
        listener.listener.port, listener.hostname
    );
    encoded(
        type_urls::SECRET,
        &name,
        &message!(Secret {
            name: name.clone(),
            r#type: Some(secret::Type::ValidationContext(context)),
        }),
    )
}

/// Why a MeshGateway's listeners reject the clients of a CA that it names.
pub fn client_ca_flaw(world: &World, gateway: &Resource) -> Option<CredentialsFlaw> {
    let find_secret = |name: &str| world.find(Kind::Secret, gateway.mesh(), name);
    let listeners = gateway
        .view::<MeshGateway>()?
        .listeners()
        .iter()
        .enumerate();
    let confs = listeners.filter_map(|(at, listener)| Some((at, listener.frontend_validation()?)));
    let sources = confs.flat_map(|(at, conf)| {
        conf.ca_certificate_refs
            .iter()
            .enumerate()
            .map(move |(i, source)| (at, i, source))
    });
    sources.take(MOST_CHECKED).find_map(|(at, i, source)| {
        let why = load(source, find_secret).err()?;
        let lacks_secret = source
            .secret
            .as_ref()
            .is_some_and(|name| find_secret(name).is_none());
        Some(CredentialsFlaw {
            why: format!(
                "conf.listeners[{at}].tls.frontendValidation.caCertificateRefs[{i}]: {why}"
            ),
            lacks_secret,
            needs_stapling: false,
        })
    })
}
