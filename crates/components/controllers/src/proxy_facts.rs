//! The part of a DataplaneInsight that controllers read.

use ikada_model::{DataplaneInsight, Resource};

/// Controllers ignore a change of an insight that leaves these facts as they are.
#[derive(Debug, Default, PartialEq)]
pub struct ProxyFacts<'r> {
    /// The proxy is online.
    pub online: bool,
    /// Who issued its certificate; empty = it has none.
    pub issuer: &'r str,
    /// Whose certificates it accepts.
    accepts: &'r [Box<str>],
    /// What a MeshIdentity calls it in its certificate.
    pub spiffe_id: Option<&'r str>,
    /// Which terms of MeshIdentities it knows.
    notices: &'r [Box<str>],
}

pub fn proxy_facts(insight: &Resource) -> ProxyFacts<'_> {
    let Some(insight) = insight.view::<DataplaneInsight>() else {
        return ProxyFacts::default();
    };
    let online = insight.is_online();
    insight.mtls.as_ref().map_or(
        ProxyFacts {
            online,
            ..Default::default()
        },
        |m| ProxyFacts {
            online,
            issuer: &m.issued_backend,
            accepts: &m.supported_backends,
            spiffe_id: m.spiffe_id.as_deref(),
            notices: &m.notices,
        },
    )
}
