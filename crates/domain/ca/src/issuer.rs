//! Examines the CA that issues the certificates of a mesh.

use crate::mesh_ca::{self, enabled_backend};
use ikada_model::Timestamp;
use ikada_pki::{CertInfo, parse_chain, verify_trial_certificate};
use ikada_world::World;
use std::time::Duration;

/// The expiry of a CA is announced so many days before.
const NOTICE_DAYS: u64 = 30;

/// The CA that issues in a mesh.
pub struct Issuer {
    mesh: String,
    backend: String,
    is_external: bool,
    /// Empty when it is not there, or not made yet.
    chain: Vec<CertInfo>,
    /// Why nothing can be issued with its certificate and key.
    flaw: Option<String>,
}

/// Why the certificate at this place of a chain is not valid now.
fn invalidity(i: usize, certificate: &CertInfo, now: Timestamp) -> Option<String> {
    let now = now.system_time();
    if certificate.not_after < now {
        return Some(format!("cert[{i}] has expired"));
    }
    (now < certificate.not_before).then(|| format!("cert[{i}] is not valid yet"))
}

impl Issuer {
    /// `None`: mTLS is off.
    pub fn of(world: &World, mesh: &str) -> Option<Issuer> {
        let backend = enabled_backend(world, mesh)?;
        let pair = mesh_ca::load(world, mesh, backend).ok();
        let chain = mesh_ca::chain(world, mesh, backend)
            .ok()
            .and_then(|pem| parse_chain(&pem).ok())
            .unwrap_or_default();
        let flaw = pair
            .and_then(|ca| verify_trial_certificate(&ca.cert_pem, &ca.key_pem, mesh).err())
            .map(|e| e.to_string());
        Some(Issuer {
            mesh: mesh.to_owned(),
            backend: backend.name.clone(),
            is_external: backend.is_external(),
            chain,
            flaw,
        })
    }

    /// A certificate that is renewed with its key is no other CA, nor is another intermediate one
    /// under the same root.
    pub fn replaces(&self, before: &Issuer) -> bool {
        // The new root of an external CA is trusted before it is used.
        if self.is_external && before.is_external {
            return false;
        }
        let is_same =
            |(a, b): (&CertInfo, &CertInfo)| a.subject == b.subject && a.public_key == b.public_key;
        let ends = [
            self.chain.first().zip(before.chain.first()),
            self.chain.last().zip(before.chain.last()),
        ];
        self.backend == before.backend
            && !before.chain.is_empty()
            && !ends.into_iter().flatten().any(is_same)
    }

    /// Why it cannot issue certificates that proxies accept at this time.
    pub fn failure(&self, now: Timestamp) -> Option<String> {
        let mut chain = self.chain.iter().enumerate();
        let flaw = self.flaw.clone();
        flaw.or_else(|| chain.find_map(|(i, certificate)| invalidity(i, certificate, now)))
    }

    /// About its key and its dates, and that it has taken the place of another one without a
    /// rotation.
    pub fn warnings(&self, before: Option<&Issuer>, now: Timestamp) -> Vec<String> {
        let notice = now.system_time() + Duration::from_secs(NOTICE_DAYS * 86_400);
        let untimely = |(i, certificate): (usize, &CertInfo)| match invalidity(i, certificate, now)
        {
            Some(why) => Some(format!(
                "{why}, so proxies reject certificates that depend on it"
            )),
            None => (certificate.not_after < notice).then(|| {
                format!("cert[{i}] expires within {NOTICE_DAYS} days: see `ikadactl ca status`")
            }),
        };
        let replaced = before.filter(|before| self.replaces(before)).map(|_| {
            "it is replaced without overlap, so requests fail until all proxies have the new one. \
             `ikadactl ca rotate` avoids that"
                .to_owned()
        });
        let unusable = self.flaw.as_ref().map(|why| {
            format!("it cannot issue, so proxies get no changes and no new certificates: {why}")
        });
        let all = unusable
            .into_iter()
            .chain(replaced)
            .chain(self.chain.iter().enumerate().filter_map(untimely));
        all.map(|what| format!("CA {:?} of mesh {:?}: {what}", self.backend, self.mesh))
            .collect()
    }
}
