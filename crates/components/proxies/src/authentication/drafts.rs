//! Gives the holder of a token a view of its own Dataplane, for a question that changes nothing.

use crate::{Proxies, connect::open::read_resource};
use ikada_model::{Dataplane, ProxyId, ProxyKind, Resource, dataplane::addresses::AddressRecord};
use ikada_world::World;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tonic::Status;

/// A node that has no leader answers from its own world after this long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A Dataplane that a token may register, with the world in which it may.
pub struct OwnDataplane {
    pub world: Arc<World>,
    pub zone: String,
    /// It need not be stored.
    pub resource: Arc<Resource>,
    /// A stream from the same source, with the same token, would prove its address.
    pub has_proven_address: bool,
}

impl Proxies {
    /// Returns the `draft` with the labels that its registration would give it, or else the stored
    /// Dataplane.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy, or the draft is not valid.
    pub async fn own_dataplane(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<IpAddr>,
        draft: Option<&str>,
    ) -> Result<OwnDataplane, Status> {
        if id.kind != ProxyKind::Dataplane {
            return Err(Status::invalid_argument("a zone proxy has no Dataplane"));
        }
        let principal = self.authenticate(id, token).await?;
        let draft = draft.map(|text| read_resource(id, text)).transpose()?;

        // An operator may have written a policy at another node a moment ago.
        let latest = tokio::time::timeout(CATCH_UP_TIMEOUT, self.store.linearizable()).await;
        let world = latest.ok().and_then(Result::ok);
        let world = world.unwrap_or_else(|| self.store.world());
        let authentication = &self.authentication;
        authentication.authorize(&world, id, &principal, draft.as_ref())?;

        let stored = world.get(&id.key());
        let registered = draft.map(|draft| {
            let labels = authentication.registered_labels(&world, &draft);
            Arc::new(draft.with_labels(labels))
        });
        let resource = registered
            .or(stored.cloned())
            .ok_or_else(|| Status::not_found("the proxy has no Dataplane"))?;

        let dataplane = resource.view::<Dataplane>();
        let address = dataplane.and_then(|it| it.networking.address.parse::<IpAddr>().ok());
        let has_proven_address = address.is_some_and(|address| {
            peer.map(|it| it.to_canonical()) == Some(address)
                || principal.grant.names_address(address)
                || stored.is_some_and(|it| AddressRecord::read(&it.labels).proves(address))
        });

        Ok(OwnDataplane {
            zone: self.options.zone.clone(),
            world,
            resource,
            has_proven_address,
        })
    }
}
