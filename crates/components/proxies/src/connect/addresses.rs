//! Records which addresses of a proxy are proven, so that calls to them get mTLS.
//!
//! An address is proven if a node has seen an authenticated connection of the proxy from it, or if
//! the token names it. It stays proven for as long as the proxy claims it. The source of a
//! connection proves nothing unless the proxy also claims it, because it may be that of a NAT.
//!
//! Each stream also says which connections the proxy's firewall lets past it.

use crate::{Proxies, Proxy, ProxyId, authentication::Grant};
use ikada_envoy::ProxyMetadata;
use ikada_model::{
    Dataplane, Kind, Labels, Resource,
    dataplane::{
        addresses::{
            AddressRecord, REPORTS_ADDRESSES_FEATURE, is_machine_address, is_of_pod,
            second_addresses,
        },
        exclusions::{EXCLUSIONS_KEY, InboundExclusions},
    },
    mesh::MeshBehaviour,
};
use ikada_world::{ChangeSet, World};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;
use tonic::Status;

const TRANSPARENT_FEATURE: &str = "feature-transparent-proxy-in-dataplane-metadata";

/// What a proxy claims besides the addresses that its Dataplane declares.
#[derive(Clone, Copy)]
enum SecondAddresses<'a> {
    /// Its firewall may not lead them to Envoy.
    None,
    /// Its report follows.
    AsRecorded,
    Reported(&'a [IpAddr]),
}

/// What one authenticated connection shows about a proxy's addresses.
#[derive(Clone, Copy)]
pub(crate) struct AddressEvidence<'a> {
    peer: Option<IpAddr>,
    grant: &'a Grant,
    second: SecondAddresses<'a>,
    /// It is `None` unless the connection is that of a stream.
    metadata: Option<&'a ProxyMetadata>,
}

impl<'a> AddressEvidence<'a> {
    pub fn of_stream(peer: Option<IpAddr>, grant: &'a Grant, metadata: &'a ProxyMetadata) -> Self {
        let second = if metadata.has_feature(REPORTS_ADDRESSES_FEATURE) {
            SecondAddresses::AsRecorded
        } else {
            SecondAddresses::None
        };
        AddressEvidence {
            peer,
            grant,
            second,
            metadata: Some(metadata),
        }
    }

    /// Writes the record into the `labels` of a Dataplane that the proxy registers.
    pub fn record_registration(self, world: &World, sent: &Resource, labels: &mut Labels) {
        if let Some(dataplane) = recorded_dataplane(world, sent) {
            let stored = world.get(&sent.key).map(|stored| &**stored);
            self.record(dataplane, stored, true).write(labels);
            self.record_exclusions(dataplane, labels);
        }
    }

    /// Adds this evidence to the `labels` of a stored Dataplane, if it has a record.
    fn update(self, world: &World, stored: &Resource, labels: &mut Labels) {
        if let Some(dataplane) = recorded_dataplane(world, stored) {
            self.record(dataplane, Some(stored), false).write(labels);
            self.record_exclusions(dataplane, labels);
        }
    }

    /// Stock `kuma-dp` and `ikada-dp` 0.6.0 do not say what their firewall excludes.
    fn record_exclusions(self, dataplane: &Dataplane, labels: &mut Labels) {
        let Some(metadata) = self.metadata else {
            return;
        };
        let ports = dataplane.networking.transparent_proxying.as_ref();
        let is_transparent = metadata.has_feature(TRANSPARENT_FEATURE)
            || ports.is_some_and(|it| it.redirect_port_inbound.max(it.redirect_port_outbound) > 0);

        let exclusions = match metadata.dynamic[EXCLUSIONS_KEY].as_str() {
            Some(text) => InboundExclusions::parse(text),
            None if is_transparent => InboundExclusions::unknown(),
            None => InboundExclusions::default(),
        };
        exclusions.write(labels);
    }

    fn record(
        self,
        dataplane: &Dataplane,
        stored: Option<&Resource>,
        is_registration: bool,
    ) -> AddressRecord {
        let before = stored.map(|stored| AddressRecord::read(&stored.labels));
        let before = before.unwrap_or_default();
        let peer = self.peer.map(|peer| peer.to_canonical());
        let entry = |address| {
            let is_proven = before.proves(address)
                || peer == Some(address)
                || self.grant.names_address(address);
            (address, is_proven)
        };

        // An unproven entry tells admission that a proxy has declared the address, and no operator.
        let declared = dataplane.networking.declared_addresses().into_iter();
        let declared = declared.map(entry).filter(|(address, is_proven)| {
            *is_proven || is_registration || before.get(*address).is_some()
        });

        let mut second: Vec<_> = match self.second {
            SecondAddresses::None => Vec::new(),
            SecondAddresses::AsRecorded => {
                let recorded = stored.into_iter().flat_map(second_addresses);
                recorded.map(|(address, _)| entry(address)).collect()
            }
            SecondAddresses::Reported(reported) => {
                let own = dataplane.networking.declared_addresses();
                let others = reported.iter().filter(|address| !own.contains(address));
                others.copied().map(entry).collect()
            }
        };
        // If the record is full, an address that is in use keeps its place.
        second.sort_by_key(|(address, is_proven)| (!before.proves(*address), !is_proven));

        AddressRecord::of(declared.chain(second))
    }
}

fn is_ikada(mesh: &Resource) -> bool {
    MeshBehaviour::of(&mesh.labels).is_ikada()
}

/// The spec of a Dataplane whose addresses the nodes record. Kubernetes decides those of a Pod.
fn recorded_dataplane<'r>(world: &World, resource: &'r Resource) -> Option<&'r Dataplane> {
    let dataplane = resource.view::<Dataplane>()?;
    let is_of_kubernetes = world
        .get(&resource.key)
        .is_some_and(|stored| is_of_pod(&stored.labels));

    (dataplane.takes_calls() && !is_of_kubernetes && is_ikada(world.mesh(resource.mesh())?))
        .then_some(dataplane)
}

impl Proxies {
    /// Records the addresses of a proxy's machine, which it has reported from `peer`. Returns the
    /// unproven ones among them and among those that its Dataplane declares.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy, or the record cannot be written.
    pub async fn report_addresses(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
        addresses: &[IpAddr],
    ) -> Result<BTreeSet<IpAddr>, Status> {
        let principal = self.authenticate(id, token).await?;
        self.authorize(id, &principal, None)?;

        let evidence = AddressEvidence {
            peer: peer.map(|peer| peer.ip()),
            grant: &principal.grant,
            second: SecondAddresses::Reported(addresses),
            metadata: None,
        };
        self.record_addresses(id, evidence).await?;

        let world = self.store.world();
        let Some(stored) = world.get(&id.key()) else {
            return Ok(BTreeSet::new());
        };
        let Some(dataplane) = recorded_dataplane(&world, stored) else {
            return Ok(BTreeSet::new());
        };
        let record = evidence.record(dataplane, Some(stored), false);
        let mut unproven = dataplane.networking.declared_addresses();
        unproven.extend(addresses);
        unproven.retain(|address| is_machine_address(*address) && !record.proves(*address));
        Ok(unproven)
    }

    async fn record_addresses(
        &self,
        id: &ProxyId,
        evidence: AddressEvidence<'_>,
    ) -> Result<(), Status> {
        let relabelled = self.relabel(id, |stored, labels| {
            evidence.update(&self.store.world(), stored, labels);
        });
        relabelled.await.map(drop)
    }

    /// Records what the open stream of a proxy proves, unless its Dataplane has that already.
    pub(super) fn record_stream_address(self: &Arc<Self>, proxy: &Arc<Proxy>) {
        fn evidence(proxy: &Proxy) -> AddressEvidence<'_> {
            AddressEvidence::of_stream(proxy.peer, &proxy.grant, proxy.metadata())
        }

        let world = self.store.world();
        let is_news = world.get(&proxy.id.key()).is_some_and(|stored| {
            let mut labels = Labels::clone(&stored.labels);
            evidence(proxy).update(&world, stored, &mut labels);
            stored.labels != labels
        });
        if !is_news {
            return;
        }

        let proxies = self.clone();
        let proxy = proxy.clone();
        tokio::spawn(async move {
            if let Err(status) = proxies.record_addresses(&proxy.id, evidence(&proxy)).await {
                let reason = status.message();
                tracing::info!(proxy = %proxy.id, reason, "cannot record the proxy's address");
            }
        });
    }

    /// Records the addresses of the connected proxies when a mesh gets Ikada's mode, until `stop`.
    pub async fn run_addresses(self: Arc<Self>, stop: CancellationToken) {
        let mut bus = self.store.subscribe();
        while let Some(changes) = stop.run_until_cancelled(bus.recv()).await {
            match changes {
                Ok(changes) if !switches_to_ikada(&changes) => {}
                Ok(_) | Err(RecvError::Lagged(_)) => {
                    for proxy in self.all() {
                        self.record_stream_address(&proxy);
                    }
                }
                Err(RecvError::Closed) => return,
            }
        }
    }
}

fn switches_to_ikada(changes: &ChangeSet) -> bool {
    changes.policy.iter().any(|change| {
        let (Some(before), Some(after)) = (&change.before, &change.after) else {
            return false;
        };
        after.kind() == Kind::Mesh && !is_ikada(before) && is_ikada(after)
    })
}
