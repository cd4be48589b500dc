//! Keeps the stored chain of a CA the same as the one that signs.
//!
//! Each node stores the chain that came with its last certificate. Between two certificates, the
//! leader watches what the CA shows. Where that need not be who signs, it orders a probe.

use super::{Attempts, Link, Memory, Node, SHORTEST_POLL, write};
use crate::{ChainSource, IssueError, chain::CaChain, client::Client, writes::skips_validation};
use ikada_ca::external::External;
use ikada_model::Mode;
use ikada_world::World;
use std::time::Duration;
use tokio::time::Instant;

/// There are four probes in the time that a certificate has left at its renewal, and at least one
/// in this time.
const LONGEST_PROBE_PAUSE: Duration = Duration::from_secs(300);

/// What a link knows about the CA that signs.
#[derive(Default)]
pub(super) struct Knowledge {
    /// What the CA has last shown to this leader.
    shown: Option<CaChain>,
    /// The root in `caCert`, once this leader has read it.
    pinned_root: Option<String>,
    /// The chain that is to be stored.
    news: Option<CaChain>,
    /// The stored chain in PEM, as it was in the last round.
    stored: Option<String>,
    /// A probe of this leader has got a certificate.
    has_probed: bool,
}

impl Knowledge {
    /// The root that proxies should trust.
    pub fn root(&self, external: &External, world: &World) -> Option<String> {
        let of_signer = || Some(CaChain::parse(&external.signer(world)?).ok()?.anchor());
        self.pinned_root.clone().or_else(of_signer)
    }
}

impl Memory {
    /// Notes what the CA shows. Only a change counts, so that it does not overrule a certificate.
    pub(super) fn see(&mut self, client: &Client, mode: Mode, shown: CaChain) {
        let known = &mut self.signer;
        if known.shown.as_ref().map(CaChain::pem) == Some(shown.pem()) {
            return;
        }
        match client.ca.chain_source() {
            ChainSource::Signer => known.news = Some(shown.clone()),
            ChainSource::DefaultIssuer => self.probe.not_before = None,
            ChainSource::Configuration => {
                known.pinned_root = Some(shown.anchor());
                // A global gets no certificates, so it knows no other chain whose expiry to watch.
                if mode == Mode::Global {
                    known.news = Some(shown.clone());
                }
            }
        }
        if known.stored.is_none() {
            client.expect(&shown);
        }
        known.shown = Some(shown);
    }
}

impl Link {
    /// Has a certificate issued if only that shows who signs, and if it is due.
    pub(super) async fn probe(
        &self,
        node: &Node,
        client: &Client,
        leads: bool,
        memory: &mut Memory,
    ) {
        if !leads || client.ca.chain_source() != ChainSource::DefaultIssuer {
            memory.probe = Attempts::default();
            return;
        }
        let world = node.store.world();
        let is_known = self.external.signer(&world).is_some();
        let lifetime = self.external.lifetime(&world);
        let mesh = world.mesh(self.external.mesh());
        let is_exempt = skips_validation(mesh.and_then(|mesh| mesh.view()));
        drop(world);
        // With `skipValidation`, the role or the credential may work only for a zone's proxies.
        // Their certificates tell a zone who signs. A global has only what the CA shows.
        let is_blind = is_exempt && node.mode == Mode::Global && !memory.signer.has_probed;
        if is_known && memory.poll.error.is_some() {
            if is_blind {
                memory.signer.news.clone_from(&memory.signer.shown);
            }
            memory.probe = Attempts::default();
            return;
        }
        if !memory.probe.is_due() {
            return;
        }
        let pause = (lifetime / 20).clamp(SHORTEST_POLL, LONGEST_PROBE_PAUSE);
        let mut result = client.probe(&self.external).await.map(|_| Some(pause));
        memory.signer.has_probed |= result.is_ok();
        let is_refused = matches!(result, Err(IssueError::Refused(_)));
        if result.is_err() && (is_blind || !is_known && (is_refused || is_exempt)) {
            memory.signer.news.clone_from(&memory.signer.shown);
        }
        if is_refused && is_exempt {
            result = Ok(Some(pause));
        }
        memory.probe.record(result);
        memory.probe.not_before = memory.probe.not_before.min(Some(Instant::now() + pause));
    }

    /// Stores the newest chain that this node knows of. Returns whether nothing is left to store.
    pub(super) async fn store_signer(
        &self,
        node: &Node,
        client: &Client,
        known: &mut Knowledge,
    ) -> bool {
        let world = node.store.world();
        let stored = self.external.signer(&world);
        let news = client.take_last_signer().or(known.news.take());
        if stored != known.stored {
            known.stored.clone_from(&stored);
            if let Some(Ok(chain)) = stored.as_deref().map(CaChain::parse) {
                client.expect(&chain);
            }
        }
        let Some(news) = news.filter(|news| Some(news.pem()) != stored) else {
            return true;
        };
        client.expect(&news);
        let op = self.external.store_signer(&world, &news.pem());
        drop(world);
        known.news = write(node, op).await.is_err().then_some(news);
        known.news.is_none()
    }
}
