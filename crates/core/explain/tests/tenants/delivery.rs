//! All that a node sends to one proxy, in each mode of delivery.

use ikada_envoy::{
    GenerateError, Generated, Memo, ProxyContext, ProxyMetadata, RESILIENCE_FEATURE,
    catalogue::{self, Builder, Directory, Edition, Expander},
    generate_shared,
};
use ikada_first_use::catalogue::{Manifest, Replica, TYPE_URL, Table};
use ikada_model::kinds::mesh_opa;
use prost::Message;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Envoy gets all services at once.
    Whole,
    /// The node generates all services, and `ikada-dp` loads each at its first use.
    FirstUse,
    /// `ikada-dp` generates the services from the pages of the catalogue.
    Catalogue,
}

impl Mode {
    pub const ALL: [Mode; 3] = [Mode::Whole, Mode::FirstUse, Mode::Catalogue];

    pub fn metadata(self) -> ProxyMetadata {
        let mut features = vec![mesh_opa::FEATURE];
        if self != Mode::Whole {
            features.extend([ikada_first_use::FEATURE, RESILIENCE_FEATURE]);
        }
        if self == Mode::Catalogue {
            features.push("feature-unified-resource-naming");
        }
        ProxyMetadata::from_json(&json!({"features": features}))
    }
}

/// The resources of a proxy, by their type and name.
pub type Configuration = BTreeMap<(&'static str, Arc<str>), Generated>;

#[derive(Default)]
pub struct Delivery {
    /// This includes the manifest, and what the sidecar generates for the `addresses`.
    pub resources: Configuration,
    /// The unpacked rows of the proxy's pages, by their page, service and id.
    pub rows: BTreeMap<(Arc<str>, String, String), Vec<u8>>,
    pub addresses: BTreeSet<IpAddr>,
}

impl Delivery {
    /// A sidecar with a catalogue calls the `called` addresses, or else all.
    pub fn of(
        context: &ProxyContext<'_>,
        memo: &Memo,
        mode: Mode,
        called: Option<&BTreeSet<IpAddr>>,
    ) -> Result<Delivery, GenerateError> {
        let mut delivery = Delivery::default();
        let (Ok(edition), Mode::Catalogue) = (Edition::for_proxy(context), mode) else {
            delivery.add(generate_shared(context, memo)?);
            return Ok(delivery);
        };

        let mut builder = Builder::new(edition);
        builder.follow(context.world, context.settings);
        let catalogue = builder.catalogue();
        let (generation, _) = catalogue::generate(context, memo, &catalogue, &BTreeSet::new());
        let own = generation.resources?;
        let manifest = own.last().filter(|last| last.type_url == TYPE_URL);
        let manifest = manifest.map(|manifest| Manifest::decode(&*manifest.bytes).unwrap());
        delivery.add(own);
        let Some(manifest) = manifest else {
            return Ok(delivery);
        };

        let mut replica = Replica::default();
        let mut directory = Directory::default();
        let of_policies = catalogue.policy_pages(context.world, context.dataplane);
        for page in catalogue.pages().iter().chain(&of_policies) {
            let name = page.name();
            replica.apply(name, page.version(), page.whole()).unwrap();
            if Table::of_page(name) == Some(Table::Addresses) {
                directory.update(&replica, name).unwrap();
            }
            for ((service, id), value) in replica.content(name).unwrap() {
                let key = (name.clone(), service, id);
                delivery.rows.insert(key, value.to_vec());
            }
        }

        let all = || directory.ports().map(|port| port.address.ip()).collect();
        let addresses = called.cloned().unwrap_or_else(all);
        let expander = Expander::new(&manifest);
        for ip in &addresses {
            let expansion = expander.expand(&replica, &directory, *ip);
            delivery.add(expansion.resources.unwrap());
        }
        delivery.addresses = addresses;
        Ok(delivery)
    }

    fn add(&mut self, resources: Vec<Generated>) {
        for resource in resources {
            let key = (resource.type_url, resource.name.clone());
            self.resources.entry(key).or_insert(resource);
        }
    }
}
