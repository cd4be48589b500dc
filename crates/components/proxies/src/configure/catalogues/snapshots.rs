//! Puts the catalogue into the snapshots of proxies.

use super::Turn;
use crate::{
    Proxies, Proxy,
    configure::{GenerationError, queue::Changed, reconcile::Inputs},
};
use ikada_envoy::{
    Generation, ProxyContext,
    catalogue::{self, Catalogue, Edition, NoCatalogue},
    generate_traced,
};
use ikada_model::Resource;
use ikada_world::World;
use ikada_xds::Snapshot;
use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

/// The resources that the node has generated for a proxy.
pub(crate) struct ProxyGeneration {
    pub(crate) generation: Generation,
    /// The catalogue of its edition.
    pub(crate) catalogue: Option<Arc<Catalogue>>,
    /// Why it cannot use the catalogue that it has asked for.
    pub(crate) no_catalogue: Option<NoCatalogue>,
}

impl ProxyGeneration {
    fn whole(generation: Generation, no_catalogue: Option<NoCatalogue>) -> Self {
        ProxyGeneration {
            generation,
            catalogue: None,
            no_catalogue,
        }
    }
}

impl Inputs {
    /// Generates a proxy's own resources, and returns the catalogue that has the others, if any.
    pub(crate) fn generate(
        &self,
        proxy: &Proxy,
        turn: Option<&Turn>,
        context: &ProxyContext<'_>,
    ) -> Result<ProxyGeneration, GenerationError> {
        let Some((turn, catalogues)) = turn.zip(self.catalogues.as_ref()) else {
            let generation = generate_traced(context, &self.shared);
            return Ok(ProxyGeneration::whole(generation, None));
        };
        let edition = match Edition::for_proxy(context) {
            Ok(edition) => edition,
            Err(reason) => {
                catalogues.lock().leave(proxy);
                proxy.sync.lock().has_pages = false;
                let generation = generate_traced(context, &self.shared);
                return Ok(ProxyGeneration::whole(generation, Some(reason)));
            }
        };

        let catalogue = catalogues.lock().join(proxy, &edition, turn, self);
        let catalogue = catalogue.ok_or(GenerationError::Panicked)?;
        let none = BTreeSet::new();
        let pinned = turn.pinned.as_deref().unwrap_or(&none);
        let (generation, no_catalogue) =
            catalogue::generate(context, &self.shared, &catalogue, pinned);
        Ok(ProxyGeneration {
            generation,
            catalogue: Some(catalogue),
            no_catalogue,
        })
    }
}

impl Proxies {
    fn with_pages(
        &self,
        snapshot: &Snapshot,
        catalogue: &Catalogue,
        world: &World,
        dataplane: &Resource,
    ) -> Option<Snapshot> {
        let own = catalogue.policy_pages(world, dataplane);
        let pages = catalogue.pages().iter().cloned().chain(own).collect();
        snapshot.with_pages(&self.configure.interner, pages)
    }

    /// Completes a generated snapshot, unless the proxy has fallen back to marked resources.
    pub(crate) fn add_pages(
        &self,
        proxy: &Proxy,
        context: &ProxyContext<'_>,
        catalogue: &Catalogue,
        snapshot: Snapshot,
    ) -> Snapshot {
        let paged = self.with_pages(&snapshot, catalogue, context.world, context.dataplane);
        proxy.sync.lock().has_pages = paged.is_some();
        let Some(paged) = paged else { return snapshot };
        if let Some(loaded) = &mut proxy.state.lock().loaded {
            loaded.assignments = None;
        }
        paged
    }

    /// Replaces the pages of a proxy's snapshot, and its own endpoints if those may have changed.
    /// Returns `None` if it needs a whole generation, which also reports a panic.
    pub(crate) fn push_pages(
        &self,
        inputs: &Inputs,
        proxy: &Proxy,
        turn: &Turn,
        what: Changed,
    ) -> Option<()> {
        // A report waits for all pages.
        if what == Changed::GainedPages
            && turn.waiter.is_none()
            && self.push_gained_pages(inputs, proxy).is_some()
        {
            return Some(());
        }

        let catalogue = inputs.catalogues.as_ref()?.lock().serve(proxy, turn)?;
        let dataplane = inputs.world.get(&proxy.id.key())?;
        let before = match what {
            Changed::GainedPages | Changed::Pages => proxy.snapshot.borrow().clone()?,
            _ => Arc::new(self.with_new_endpoints(inputs, proxy)?),
        };
        let replace = || self.with_pages(&before, &catalogue, &inputs.world, dataplane);
        let paged = catch_unwind(AssertUnwindSafe(replace)).ok()??;
        // The insight shows the new number when it is next written for another reason.
        if let Some(first_use) = &mut proxy.state.lock().first_use {
            first_use.listeners = catalogue.outbounds();
        }
        self.publish(inputs, proxy, paged);
        Some(())
    }

    /// Replaces only the pages with further instances. For whoever waits for a revision, the proxy
    /// stays at its earlier one. Returns `None` if it needs all pages.
    fn push_gained_pages(&self, inputs: &Inputs, proxy: &Proxy) -> Option<()> {
        let catalogues = inputs.catalogues.as_ref()?;
        let pages = catalogues.lock().take_gained_pages(proxy)?;
        let before = proxy.snapshot.borrow().clone()?;
        let snapshot = before.with_later_pages(&self.configure.interner, &pages)?;

        let index = proxy.sync.lock().generated_from();
        self.publish_as_of(index, inputs, proxy, snapshot);
        Some(())
    }
}
