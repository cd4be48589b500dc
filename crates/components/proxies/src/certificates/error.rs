//! Why a proxy cannot get its certificates. Users see these texts as `lastError` in the proxy's
//! insight.

use ikada_model::Key;

/// Why a CA cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CaError {
    /// Its certificate or key cannot be read from where the resource says.
    #[error(transparent)]
    OfMesh(Box<ikada_ca::mesh_ca::MeshCaError>),
    #[error(transparent)]
    OfIdentity(ikada_ca::identity_ca::IdentityCaError),
    #[error("the key for the versions of certificates does not exist yet")]
    NoVersionKey,
    #[error("the root of the external CA is not known yet, see `ikadactl check`")]
    NoRoot,
    #[error(transparent)]
    Pki(#[from] ikada_pki::Error),
    #[error("CA of backend {0:?}: {1}")]
    InvalidBackend(String, ikada_pki::Error),
    #[error("GlobalSecret \"envoy-admin-ca\" is missing or not PEM")]
    AdminMissing,
    #[error("GlobalSecret \"envoy-admin-ca\": {0}")]
    AdminInvalid(ikada_pki::Error),
}

/// Why a MeshIdentity issues nothing to a proxy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error(
        "it is made of the label kuma.io/workload, which the token of the proxy does not confirm"
    )]
    UnconfirmedWorkload,
    #[error(transparent)]
    Unproved(crate::authentication::UnprovedLabel),
    /// Its template gives no valid SPIFFE ID for this proxy.
    #[error("{0}")]
    Template(ikada_model::kinds::mesh_identity::SpiffeIdError),
    #[error("its provider changes")]
    ProviderChanging,
    #[error("its CA has changed, and not all proxies trust the new one yet")]
    CaNotTrusted,
    #[error(transparent)]
    Ca(#[from] CaError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error("{0}: {1}")]
    Identity(Key, IdentityError),
    #[error("{0} is for this proxy and not ready, see its status")]
    IdentityNotReady(Key),
    #[error(transparent)]
    NoMesh(ikada_envoy::GenerateError),
    #[error("the stored dataplane cannot be read")]
    UnreadableDataplane,
    #[error("cannot issue a certificate: {0}")]
    Issue(ikada_pki::Error),
    /// An external CA has not issued it yet. There is a reason if that is more than a matter of
    /// time.
    #[error("the external CA has not issued its certificate{}", .0.as_ref().map(|why| format!(": {why}")).unwrap_or_default())]
    Awaited(Option<String>),
    #[error("its node issues no certificate while its clock is doubtful, see `ikadactl check`")]
    DoubtfulClock,
    #[error("cannot issue the admin listener's certificate: {0}")]
    IssueAdmin(ikada_pki::Error),
    #[error("the admin listener has no place for a certificate")]
    AdminWithoutTls,
}

impl CertificateError {
    /// Whether the certificate will come later, so that the proxy can go on with its own.
    pub fn is_delay(&self) -> bool {
        matches!(
            self,
            CertificateError::Awaited(_) | CertificateError::DoubtfulClock
        )
    }

    /// Whether the CA cannot be loaded or cannot sign.
    pub fn is_of_the_ca(&self) -> bool {
        !matches!(self, CertificateError::Ca(CaError::NoRoot))
            && matches!(
                self,
                CertificateError::Awaited(Some(_))
                    | CertificateError::Ca(_)
                    | CertificateError::Identity(_, IdentityError::Ca(_))
                    | CertificateError::Issue(_)
            )
    }
}
