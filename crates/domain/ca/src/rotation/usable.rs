//! Whether a CA of a rotation can issue certificates that proxies accept.

use super::{Obstacle, SecuredMesh, invalid};
use crate::{external::External, mesh_ca};
use ikada_model::{Timestamp, mesh::CaBackend};
use ikada_pki::PemPair;
use std::error::Error;

/// Why a CA cannot take part in a rotation.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableCa {
    #[error(transparent)]
    Pki(#[from] ikada_pki::Error),
    #[error("the certificate of {subject:?} has expired, or is not valid yet")]
    Untimely { subject: String },
    #[error("external CAs cannot be reached from here")]
    NoTrial,
    #[error("{0}")]
    Trial(Box<dyn Error + Send + Sync>),
}

pub(super) fn check_usable(pair: &PemPair, mesh: &str, now: Timestamp) -> Result<(), UnusableCa> {
    ikada_pki::verify_trial_certificate(&pair.cert_pem, &pair.key_pem, mesh)?;
    let chain = ikada_pki::parse_chain(&pair.cert_pem)?;
    let untimely = chain
        .iter()
        .find(|c| !(c.not_before..c.not_after).contains(&now.system_time()));
    untimely.map_or(Ok(()), |c| {
        Err(UnusableCa::Untimely {
            subject: c.subject.clone(),
        })
    })
}

impl SecuredMesh<'_> {
    /// The CA of a backend, if it is external, with the settings of certificates that it gets when
    /// it issues.
    pub(super) fn external(&self, backend: &CaBackend) -> Option<External> {
        External::of_mesh(
            self.name(),
            &CaBackend {
                dp_cert: self.issuer.dp_cert.clone(),
                ..backend.clone()
            },
        )
    }

    pub(super) async fn try_out(&self, external: &External) -> Result<String, UnusableCa> {
        self.trial.ok_or(UnusableCa::NoTrial)?(self.world, external)
            .await
            .map_err(UnusableCa::Trial)
    }

    /// The CA that issues must still work when the other one is removed, as there is no way back.
    pub(super) async fn check_issuer(&self, now: Timestamp) -> Result<(), Obstacle> {
        let unusable = |why: &dyn Error| {
            let name = &self.issuer.name;
            let message = format!("{name} cannot issue, so the other CA stays: {why}");
            invalid("step", message)
        };
        if let Some(external) = self.external(self.issuer) {
            let tried = self.try_out(&external).await;
            return tried.map(drop).map_err(|why| unusable(&why));
        }
        let pair = mesh_ca::load(self.world, self.name(), self.issuer);
        let pair = pair.map_err(|why| unusable(&why))?;
        check_usable(&pair, self.name(), now).map_err(|why| unusable(&why))
    }
}
