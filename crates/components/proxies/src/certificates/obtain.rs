//! Gets a certificate without waiting: a CA whose key is here signs it, and an external CA gets an
//! order that a later generation picks up.

use super::{
    CertificateError, Certificates,
    authorities::{MeshCa, Signer},
    version::Subject,
};
use ikada_issuers::{LeafRequest, Order, Ticket};
use ikada_model::ProxyId;
use ikada_pki::WorkloadCertificate;
use std::time::{Duration, SystemTime};

/// After this long, a proxy that waits for its zone to prepare a CA reports that as an error.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(5);

/// A proxy waits for a certificate.
pub(super) struct Wait {
    subject: Subject,
    since: SystemTime,
    ticket: Option<Ticket>,
}

impl Wait {
    pub fn is_new(&self) -> bool {
        self.since.elapsed().is_ok_and(|waited| waited < MAX_WAIT)
    }
}

/// The certificate that a proxy needs.
pub(super) struct Need<'a> {
    pub proxy: &'a ProxyId,
    pub mesh: &'a str,
    pub subject: Subject,
    pub request: LeafRequest,
    /// A certificate of a MeshIdentity is followed by those of its CA.
    pub is_chained: bool,
    /// When its present certificate expires.
    pub expires: Option<SystemTime>,
}

pub(super) struct Issued {
    pub chain_pem: String,
    pub key_pem: String,
    pub at: SystemTime,
    pub not_after: SystemTime,
}

impl Certificates {
    /// Returns a new certificate, or an error. After a [delay](CertificateError::is_delay), `wait`
    /// has to be kept for the next call.
    pub(super) fn obtain(
        &self,
        ca: &MeshCa,
        need: Need<'_>,
        wait: &mut Option<Box<Wait>>,
    ) -> Result<Issued, CertificateError> {
        let Some(now) = self.clock.time_of_issue() else {
            waiting(wait, need.subject);
            return Err(CertificateError::DoubtfulClock);
        };

        let mesh = need.mesh;
        let LeafRequest { uris, lifetime, .. } = &need.request;
        let signed = |signed: ikada_pki::Result<WorkloadCertificate>| {
            signed
                .map(|c| Issued {
                    chain_pem: c.chain_pem,
                    key_pem: c.key_pem,
                    at: now,
                    not_after: c.not_after,
                })
                .map_err(CertificateError::Issue)
        };
        let issued = match &ca.signer {
            Signer::Own(own) if need.is_chained => {
                signed(own.chained_certificate(uris, *lifetime, now))
            }
            Signer::Own(own) => signed(own.certificate_of(uris, *lifetime, now)),
            Signer::Intermediate {
                ca: Some((own, end)),
                constraints,
                ..
            } if *end > now => match constraints.check(uris) {
                Ok(()) => {
                    let left = end.duration_since(now).unwrap_or_default();
                    signed(own.chained_certificate(uris, left.min(*lifetime), now))
                }
                // As after a refusal of the CA itself, the proxy keeps the certificate that it has.
                Err(forbidden) => {
                    waiting(wait, need.subject);
                    Err(CertificateError::Awaited(Some(forbidden.to_string())))
                }
            },
            Signer::Intermediate { link, .. } => Err(self.unprepared(
                link,
                waiting(wait, need.subject),
                "the zone has no valid intermediate",
            )),
            Signer::Direct { link, fingerprint } => {
                let wait = waiting(wait, need.subject);
                self.order(link, fingerprint, &ca.cert_pem, need, wait)
            }
        }?;
        *wait = None;
        self.metrics.cert_generation(mesh);
        Ok(issued)
    }

    fn unprepared(&self, link: &str, wait: &Wait, what: &str) -> CertificateError {
        let failure = self.links.get(link).and_then(|link| link.poll_failure());
        CertificateError::Awaited(
            failure.or_else(|| (!wait.is_new()).then(|| format!("{what}, see `ikadactl check`"))),
        )
    }

    fn order(
        &self,
        id: &str,
        fingerprint: &[u8; 32],
        root: &str,
        need: Need<'_>,
        wait: &mut Wait,
    ) -> Result<Issued, CertificateError> {
        let Some(link) = self
            .links
            .get(id)
            .filter(|link| link.fingerprint == *fingerprint)
        else {
            return Err(self.unprepared(id, wait, "this node has no client of the CA"));
        };
        wait.ticket.take_if(|ticket| !ticket.is_of(&link.queue));
        let ticket = wait.ticket.get_or_insert_with(|| {
            let answered = self.links.answered.clone();
            let proxy = need.proxy.clone();
            let notify = Box::new(move || answered.add(proxy.clone()));
            link.queue.order(Order {
                request: need.request,
                root: root.to_owned(),
                needed_by: need.expires.unwrap_or(wait.since),
                notify,
            })
        });
        let (leaf, at) = ticket.take().ok_or_else(|| {
            CertificateError::Awaited(ticket.failure().or_else(|| link.poll_failure()))
        })?;
        Ok(Issued {
            chain_pem: leaf.pair.cert_pem,
            key_pem: leaf.pair.key_pem,
            at,
            not_after: leaf.not_after,
        })
    }
}

/// Continues the wait for this subject, or begins it.
fn waiting(wait: &mut Option<Box<Wait>>, subject: Subject) -> &mut Wait {
    wait.take_if(|wait| wait.subject != subject);
    wait.get_or_insert_with(|| {
        Box::new(Wait {
            subject,
            since: SystemTime::now(),
            ticket: None,
        })
    })
}
