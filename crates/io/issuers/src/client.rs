//! Calls an external CA within a time limit, and verifies its answers. Nothing that proxies would
//! reject gets past this module.

use crate::{
    ChainSource, ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    chain::{CLOCK_SKEW, CaChain, Flaw, Leaf},
};
use ikada_ca::{
    external::{External, Intermediate},
    mesh_ca,
};
use ikada_pki::{Ca, PemPair};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::Notify;

/// The limit of one call, unless the backend has `dpCert.requestTimeout`. It doubles after each
/// timeout, so that a slow CA does not sign order after order that nobody picks up.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The lifetime of a certificate that only shows who signs.
const PROBE_LIFETIME: Duration = Duration::from_secs(600);

impl From<Flaw> for IssueError {
    fn from(flaw: Flaw) -> Self {
        match flaw {
            Flaw::OtherRoot => IssueError::Unavailable(flaw.to_string()),
            _ => IssueError::Unusable(format!(
                "proxies could not use the certificate that the CA has issued: {flaw}"
            )),
        }
    }
}

/// Connects to a CA with the Secrets of this world.
pub(crate) fn connect(
    world: &World,
    external: &External,
) -> Result<Arc<dyn ExternalCa>, ConfigError> {
    let resolve = |source: &serde_json::Value| mesh_ca::source_text(world, external.mesh(), source);
    let conf = external.backend.conf.as_ref();
    let conf = conf.unwrap_or(&serde_json::Value::Null);
    crate::connect(&external.backend.kind, conf, &resolve)
}

/// An intermediate that the CA has just signed.
pub(crate) struct NewIntermediate {
    pub record: Intermediate,
    /// From when its whole chain is valid.
    pub not_before: SystemTime,
    /// The CA that has signed it.
    pub signer: CaChain,
}

/// An external CA, and what its answers have shown.
pub(crate) struct Client {
    pub ca: Arc<dyn ExternalCa>,
    timeout: Mutex<Duration>,
    longest_timeout: Duration,
    /// When the chain that signs expires, as far as that is known.
    chain_end: Mutex<Option<SystemTime>>,
    /// The chain that came with the last usable certificate, until it is taken.
    last_signer: Mutex<Option<CaChain>>,
    /// It is signalled after each such certificate.
    pub has_signed: Notify,
}

impl Client {
    pub fn new(ca: Arc<dyn ExternalCa>, timeout: Option<Duration>) -> Client {
        Client {
            ca,
            timeout: Mutex::new(timeout.unwrap_or(FIRST_TIMEOUT)),
            longest_timeout: timeout.unwrap_or(LONGEST_TIMEOUT),
            chain_end: Mutex::default(),
            last_signer: Mutex::default(),
            has_signed: Notify::new(),
        }
    }

    pub async fn within<T>(
        &self,
        call: impl Future<Output = Result<T, IssueError>>,
    ) -> Result<T, IssueError> {
        let limit = *self.timeout.lock();
        tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
            *self.timeout.lock() = limit.saturating_mul(2).min(self.longest_timeout);
            Err(IssueError::Unavailable(format!(
                "the CA has not answered within {limit:?} (dpCert.requestTimeout)"
            )))
        })
    }

    /// The chain that the CA shows without signing.
    pub async fn shown_chain(&self) -> Result<CaChain, IssueError> {
        let pem = self.within(self.ca.chain()).await?;
        let chain = match self.ca.chain_source() {
            ChainSource::Configuration => CaChain::pinned(&pem),
            ChainSource::Signer | ChainSource::DefaultIssuer => CaChain::parse(&pem),
        };
        chain.map_err(|flaw| {
            IssueError::Unavailable(format!("the chain of the CA cannot be used: {flaw}"))
        })
    }

    /// Shortens the following requests so that they fit into this chain.
    pub fn expect(&self, chain: &CaChain) {
        *self.chain_end.lock() = chain.not_after();
    }

    pub fn take_last_signer(&self) -> Option<CaChain> {
        self.last_signer.lock().take()
    }

    /// Vault and AWS refuse a certificate that would outlive their own. The margin is for a CA
    /// whose clock is ahead. After the end, the CA can only sign if it has been renewed.
    fn shortened(&self, lifetime: Duration) -> Duration {
        let end = *self.chain_end.lock();
        end.and_then(|end| end.duration_since(SystemTime::now()).ok())
            .map(|left| left - (left / 10).min(CLOCK_SKEW))
            .filter(|left| left.as_secs() > 0)
            .map_or(lifetime, |left| left.min(lifetime))
    }

    /// Verifies an answer under `root`, or else under its own. Either way it notes who has signed,
    /// if proxies could use the answer once they trust that root. `signer` finds the external CA in
    /// the chain above the leaf.
    fn verify(
        &self,
        answer: &PemPair,
        uris: &[String],
        root: Option<&str>,
        signer: fn(&CaChain) -> CaChain,
    ) -> Result<Leaf, Flaw> {
        let now = SystemTime::now();
        let under_own_root = Leaf::verify(answer, uris, None, now);
        let under_root = root.map(|root| Leaf::verify(answer, uris, Some(root), now));
        let is_pinned = self.ca.chain_source() == ChainSource::Configuration;
        let own = under_own_root.iter().filter(|_| !is_pinned);
        let chains = own.chain(under_root.iter().flatten());
        // The answer's own root comes first, since it may be a renewal of the trusted one.
        let noted = chains
            .map(|leaf| signer(&leaf.signer))
            .filter(|chain| chain.not_after().is_some())
            .min_by_key(|chain| !chain.ends_in_a_root());
        if let Some(chain) = noted {
            self.expect(&chain);
            *self.last_signer.lock() = Some(chain);
            self.has_signed.notify_one();
        }
        match (under_root, under_own_root) {
            // Trusting the other root would not help.
            (Some(Err(Flaw::OtherRoot)), Err(flaw)) if flaw != Flaw::Broken => Err(flaw),
            (Some(verdict), _) | (None, verdict) => verdict,
        }
    }

    /// Has a certificate issued under `root`, or under any root.
    pub async fn leaf(
        &self,
        request: &LeafRequest,
        root: Option<&str>,
    ) -> Result<Leaf, IssueError> {
        let request = LeafRequest {
            lifetime: self.shortened(request.lifetime),
            ..request.clone()
        };
        let answer = self.within(self.ca.issue(&request)).await?;
        Ok(self.verify(&answer, &request.uris, root, CaChain::clone)?)
    }

    /// Has a certificate issued that nobody gets, with the lifetime of a real one.
    pub async fn trial_leaf(
        &self,
        external: &External,
        root: Option<&str>,
    ) -> Result<Leaf, IssueError> {
        let lifetime = mesh_ca::lifetime(&external.backend);
        self.leaf(&trial_request(external, lifetime), root).await
    }

    /// Finds out who signs. The certificate is short, so a CA near its end issues it too.
    pub async fn probe(&self, external: &External) -> Result<CaChain, IssueError> {
        let request = trial_request(external, PROBE_LIFETIME);
        Ok(self.leaf(&request, None).await?.signer)
    }

    /// Has a new key signed as the intermediate of a zone, and tries it out.
    pub async fn intermediate(
        &self,
        external: &External,
        zone: &str,
        root: &str,
        lifetime: Duration,
    ) -> Result<NewIntermediate, IssueError> {
        // A common name has at most 64 characters.
        let common_name: String = format!("Ikada {zone} {}", external.domain)
            .chars()
            .take(64)
            .collect();
        let uri = format!("spiffe://{}", external.domain);
        let (csr_pem, key) = ikada_pki::signing_request(&common_name, std::slice::from_ref(&uri))
            .map_err(unusable_intermediate)?;
        let request = IntermediateRequest {
            csr_pem,
            common_name,
            uri,
            lifetime: self.shortened(lifetime),
        };
        let answer = self.within(self.ca.sign_intermediate(&request)).await?;
        let answer = ikada_model::pem::certificates(&answer);
        if self.ca.limits_path_length() && ikada_pki::path_length(&answer) != Some(0) {
            return Err(IssueError::Unusable(
                "the intermediate that the CA has signed lacks the path length 0".to_owned(),
            ));
        }
        let now = SystemTime::now();
        let uris = external.trial_names().0;
        let trial = Ca::from_pem(&answer, &key)
            .and_then(|ca| ca.certificate_of(&uris, PROBE_LIFETIME, now))
            .map_err(unusable_intermediate)?;
        let pair = PemPair {
            cert_pem: trial.chain_pem + &answer,
            key_pem: trial.key_pem,
        };
        let leaf = self
            .verify(&pair, &uris, Some(root), CaChain::above)
            .map_err(unusable_intermediate)?;
        let record = Intermediate {
            chain: leaf.signer.pem(),
            key,
            root: root.to_owned(),
            configuration: external.configuration(),
            signed: now.into(),
            expires: leaf.signer.not_after().unwrap_or(now).into(),
        };
        Ok(NewIntermediate {
            record,
            not_before: leaf.not_before,
            signer: leaf.signer.above(),
        })
    }
}

fn unusable_intermediate(why: impl std::fmt::Display) -> IssueError {
    IssueError::Unusable(format!(
        "the intermediate that the CA has signed cannot be used: {why}"
    ))
}

fn trial_request(external: &External, lifetime: Duration) -> LeafRequest {
    let (uris, tags) = external.trial_names();
    LeafRequest {
        uris,
        tags,
        lifetime,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Authority, HOUR, URI};

    /// It takes its time, and like Vault refuses what would outlive it.
    struct Remote {
        signer: Authority,
        delay: Duration,
    }

    #[async_trait::async_trait]
    impl ExternalCa for Remote {
        async fn chain(&self) -> Result<String, IssueError> {
            Ok(self.signer.chain.clone())
        }
        async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
            tokio::time::sleep(self.delay).await;
            let end = SystemTime::now() + request.lifetime;
            if Some(end) > CaChain::parse(&self.signer.chain)?.not_after() {
                return Err(IssueError::Refused("it would outlive the CA".to_owned()));
            }
            Ok(self.signer.leaf(|params| params.not_after = end.into()))
        }
        async fn sign_intermediate(&self, _: &IntermediateRequest) -> Result<String, IssueError> {
            Err(IssueError::Refused("it signs no intermediates".to_owned()))
        }
    }

    fn request(lifetime: Duration) -> LeafRequest {
        LeafRequest {
            uris: vec![URI.to_owned()],
            lifetime,
            ..LeafRequest::default()
        }
    }

    #[tokio::test]
    async fn an_answer_shows_who_signs_and_shortens_the_next_request() {
        let end = SystemTime::now() + 2 * HOUR;
        let signer = Authority::root("root", |_| ()).below(|p| p.not_after = end.into());
        let chain = signer.chain.clone();
        let delay = Duration::ZERO;
        let client = Client::new(Arc::new(Remote { signer, delay }), None);
        assert!(client.leaf(&request(24 * HOUR), None).await.is_err());

        let trusted = Authority::root("other", |_| ()).chain;
        let under_other_root = client.leaf(&request(HOUR), Some(&trusted)).await;
        assert_eq!(under_other_root.err(), Some(Flaw::OtherRoot.into()));
        assert_eq!(client.take_last_signer().unwrap().pem(), chain);
        let leaf = client.leaf(&request(24 * HOUR), None).await.unwrap();
        assert!(leaf.not_after > end - HOUR / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_ca_delivers_unless_the_backend_limits_its_time() {
        for (seconds, limit, failures) in [(11, None, 0), (50, None, 1), (11, Some(10), 4)] {
            let remote = Remote {
                signer: Authority::root("root", |_| ()),
                delay: Duration::from_secs(seconds),
            };
            let client = Client::new(Arc::new(remote), limit.map(Duration::from_secs));
            let mut failed = 0;
            while failed < 4 && client.leaf(&request(HOUR), None).await.is_err() {
                failed += 1;
            }
            assert_eq!(failed, failures, "{seconds} s, {limit:?}");
        }
    }
}
