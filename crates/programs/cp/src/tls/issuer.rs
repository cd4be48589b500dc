//! Decides what the servers of this node show, and issues and renews it.

use super::{
    Certificate, authority,
    directory::{Directory, Found},
};
use anyhow::{Context, Result, bail};
use ikada_ca::node_ca::NodeCa;
use ikada_pki::{Ca, PemPair, RENEWAL_CHECK_INTERVAL, Renewal, tls::ServerCas};
use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{
    broadcast::{Receiver, error::RecvError},
    watch,
};
use tokio_util::sync::CancellationToken;

/// Life of a certificate. It is renewed when a third is left.
const LIFE: Duration = Duration::from_secs(90 * 24 * 3600);
/// How often the node checks this machine's addresses and the CA's expiry.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(1);

/// Where the certificate of this node comes from.
enum Source {
    /// An operator put it into the directory: it stays.
    Given,
    /// A former version made it, and proxies were told to trust it: it stays until the operator
    /// changes over.
    Made(PemPair),
    /// The CA of the servers. The pair of a former version vouches for it.
    Ca(Option<PemPair>),
}

/// What a certificate was issued for.
#[derive(PartialEq, Eq)]
struct Issued {
    ca: String,
    trusted: ServerCas,
    names: BTreeSet<String>,
    addresses: BTreeSet<IpAddr>,
    renewal: Renewal,
}

struct State {
    source: Source,
    issued: Option<Issued>,
}

/// Issues the certificate of the servers for which the operator gave none.
pub struct Issuer {
    store: Arc<dyn Replicator>,
    directory: Directory,
    /// Names and addresses by which this node is known, besides those of its interfaces.
    known_as: Vec<String>,
    shown: watch::Sender<Option<Arc<Certificate>>>,
    state: Mutex<State>,
}

fn local_addresses() -> BTreeSet<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let address = |i: nix::ifaddrs::InterfaceAddress| {
        let a = i.address?;
        a.as_sockaddr_in()
            .map(|v4| IpAddr::from(v4.ip()))
            .or_else(|| a.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
    };
    interfaces.filter_map(address).collect()
}

fn issue(
    stored: &NodeCa,
    earlier: Option<&PemPair>,
    names: &BTreeSet<String>,
    addresses: &BTreeSet<IpAddr>,
    now: SystemTime,
) -> Result<Certificate> {
    let ca = &stored.issuer();
    let names: Vec<String> = names.iter().cloned().collect();
    let addresses: Vec<IpAddr> = addresses.iter().copied().collect();
    let leaf = Ca::from_pair(ca)?.server_certificate(&names, &addresses, LIFE, now)?;
    let vouched = earlier.and_then(|pair| {
        let vouched = Ca::from_pair(pair).and_then(|earlier| earlier.vouch_for(ca, now));
        vouched
            .inspect_err(|e| {
                tracing::warn!(
                    "proxies that trust the earlier certificate of this node are refused: {e}"
                )
            })
            .ok()
    });

    let cas = stored.for_clients();
    let chain = leaf.cert_pem + vouched.as_deref().unwrap_or("");
    let mut certificate = Certificate::new(&chain, &leaf.key_pem, Some(&cas.trusted))?;
    certificate.pinned_pem = stored.pinned.as_ref().unwrap_or(&stored.cert).clone();
    certificate.set_cas(cas);
    Ok(certificate)
}

impl Issuer {
    /// Shows what the directory or the state on this disk have; nothing yet on a node that has
    /// neither.
    ///
    /// # Errors
    /// The directory holds a certificate that cannot be used.
    pub fn start(
        store: Arc<dyn Replicator>,
        directory: PathBuf,
        known_as: Vec<String>,
        shown: watch::Sender<Option<Arc<Certificate>>>,
    ) -> Result<Issuer> {
        let directory = Directory(directory);
        let own = |pair: &PemPair| {
            let certificate = Certificate::new(&pair.cert_pem, &pair.key_pem, None);
            certificate.with_context(|| {
                format!("kuma-cp.crt with kuma-cp.key in {}", directory.0.display())
            })
        };
        let source = match directory.look()? {
            Found::Nothing => Source::Ca(None),
            Found::Retired(pair) => Source::Ca(Some(pair)),
            Found::Given(pair) => {
                shown.send_replace(Some(Arc::new(own(&pair)?)));
                Source::Given
            }
            Found::Made(pair) => {
                shown.send_replace(Some(Arc::new(own(&pair)?)));
                Source::Made(pair)
            }
        };
        let issuer = Issuer {
            store,
            directory,
            known_as,
            shown,
            state: Mutex::new(State {
                source,
                issued: None,
            }),
        };
        issuer
            .renew(SystemTime::now())
            .unwrap_or_else(|e| tracing::warn!("{e:#}"));
        if matches!(issuer.state.lock().source, Source::Made(_)) {
            tracing::info!(
                "this node serves its own self-signed certificate. Run `ikadactl cluster \
                 adopt-ca` to switch to the CA that all nodes share; existing proxies keep working"
            );
        }
        Ok(issuer)
    }

    /// Issues a certificate if what is shown is not right any more.
    fn renew(&self, now: SystemTime) -> Result<()> {
        let State { source, issued } = &mut *self.state.lock();
        let authority = authority::read(&self.store.world())?;
        if let Source::Made(pair) = source {
            if !authority.as_ref().is_some_and(|a| a.adopted) {
                return Ok(());
            }
            self.directory.retire(pair)?;
            *source = Source::Ca(Some(pair.clone()));
        }
        let (Source::Ca(earlier), Some(authority)) = (source, authority) else {
            return Ok(());
        };
        let (names, addresses) = self.names(earlier.as_ref());
        let trusted = authority.for_clients();
        let right = |i: &Issued| {
            i.ca == authority.cert
                && i.trusted == trusted
                && i.names == names
                && i.addresses == addresses
                && !i.renewal.is_due(now)
        };
        if !issued.as_ref().is_some_and(right) {
            // A node without any certificate could not even be asked what is wrong with it.
            if issued.is_some() && self.store.fitness().doubtful_clock.is_some() {
                bail!("the serving certificate is not renewed while the clock is doubtful");
            }
            let certificate = issue(&authority, earlier.as_ref(), &names, &addresses, now)
                .context("cannot issue the serving certificate")?;
            let info = certificate.info.as_ref();
            let renewal =
                Renewal::of_internal(info.context("the serving certificate is unreadable")?, LIFE);

            self.shown.send_replace(Some(Arc::new(certificate)));
            tracing::debug!(?names, ?addresses, "switched to a new serving certificate");
            *issued = Some(Issued {
                ca: authority.cert.clone(),
                trusted: trusted.clone(),
                names,
                addresses,
                renewal,
            });
        }
        // In use already: a full disk must not keep proxies out.
        self.directory.publish(&trusted.trusted)
    }

    /// What the certificate is for. Who knows this node by a name of its earlier certificate goes
    /// on to do so.
    fn names(&self, earlier: Option<&PemPair>) -> (BTreeSet<String>, BTreeSet<IpAddr>) {
        let mut names = BTreeSet::from(["localhost".to_owned()]);
        let mut addresses = local_addresses();
        for name in self
            .known_as
            .iter()
            .filter(|n| !n.is_empty() && n.is_ascii())
        {
            match name.trim_matches(['[', ']']).parse::<IpAddr>() {
                Ok(ip) if ip.is_unspecified() => {}
                Ok(ip) => _ = addresses.insert(ip),
                Err(_) => _ = names.insert(name.clone()),
            }
        }
        for info in earlier
            .and_then(|pair| ikada_pki::parse_chain(&pair.cert_pem).ok())
            .into_iter()
            .flatten()
        {
            names.extend(info.dns_names);
            addresses.extend(info.ip_addresses);
        }
        (names, addresses)
    }

    /// Waits until the certificate is due, which a step of the clock can cause at any time.
    async fn due(&self) {
        let renewal = self.state.lock().issued.as_ref().map(|i| i.renewal);
        loop {
            crate::ticks::next(RENEWAL_CHECK_INTERVAL).await;
            if renewal.is_some_and(|renewal| renewal.is_due(SystemTime::now())) {
                return;
            }
        }
    }

    /// Keeps the CA and the certificate present and renewed. The certificate needs no quorum.
    pub async fn run(self, mut ready: watch::Receiver<bool>, stop: CancellationToken) {
        let mut changes = self.store.subscribe();
        let mut said = String::new();
        loop {
            let has_caught_up = *ready.borrow_and_update();
            let done = async {
                let mut of_ca = Ok(());
                if has_caught_up {
                    authority::ensure(&*self.store).await?;
                    of_ca = authority::renew(&*self.store, SystemTime::now()).await;
                }
                self.renew(SystemTime::now()).and(of_ca)
            };
            let Some(done) = stop.run_until_cancelled(done).await else {
                return;
            };
            let error = done.err().map(|e| format!("{e:#}")).unwrap_or_default();
            if !error.is_empty() && error != said {
                tracing::warn!("{error}, trying again");
            }
            let pause = if error.is_empty() {
                CHECK_INTERVAL
            } else {
                RETRY
            };
            said = error;
            let next = async {
                tokio::select! {
                    () = tokio::time::sleep(pause) => true,
                    () = self.due() => true,
                    changed = ready.changed() => changed.is_ok(),
                    goes_on = changed(&mut changes) => goes_on,
                }
            };
            if stop.run_until_cancelled(next).await != Some(true) {
                return;
            }
        }
    }
}

/// Until the CA is another one, or may be. False: the store has ended.
async fn changed(changes: &mut Receiver<Arc<ikada_world::ChangeSet>>) -> bool {
    loop {
        match changes.recv().await {
            Ok(set) if authority::changed(&set) => return true,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return true,
            Err(RecvError::Closed) => return false,
        }
    }
}

#[cfg(test)]
mod tests;
