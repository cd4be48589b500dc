//! Keeps the pages of one mesh's listed addresses up to date. The rows of a Dataplane depend on no
//! other one, so a change costs only its own rows.

use super::is_enabled;
use ikada_first_use::{
    catalogue::{Page, PageError, Row, Table},
    listed::{ListedPages, Owner},
};
use ikada_model::{
    DataplaneInsight, Kind, Mesh, dataplane::exclusions::InboundExclusions, mesh::TlsMode,
};
use ikada_policy::identity::{Selected, has_identities, names_of, selected_identity};
use ikada_topology::ServiceInstance;
use ikada_world::{Change, World};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

/// The most addresses with ports that one Dataplane lists. Every sidecar of the mesh holds them.
const MAX_ROWS_OF_DATAPLANE: usize = 1024;

/// A mesh that has calls by address.
pub(super) struct ListingMesh<'w> {
    world: &'w World,
    name: &'w str,
    spec: &'w Mesh,
    zone: &'w str,
}

impl<'w> ListingMesh<'w> {
    pub(super) fn of(world: &'w World, name: &'w str, zone: &'w str) -> Option<ListingMesh<'w>> {
        let spec = world.mesh(name)?.view::<Mesh>()?;
        is_enabled(world, name).then_some(ListingMesh {
            world,
            name,
            spec,
            zone,
        })
    }

    fn is_permissive(&self) -> bool {
        let backend = self.spec.enabled_backend();
        backend.is_some_and(|backend| backend.mode == TlsMode::Permissive)
    }

    /// As for calls by name, a permissive mesh uses mTLS only once the server has a certificate.
    fn accepts_mtls(&self, instance: &ServiceInstance<'_>) -> bool {
        let proxy = instance.proxy;
        if !self.spec.mtls_enabled() {
            let identity = selected_identity(self.world, self.spec, proxy, self.zone, true);
            return matches!(identity, Selected::Identity(..));
        }
        if !self.is_permissive() {
            return true;
        }

        let insight = self
            .world
            .find(Kind::DataplaneInsight, self.name, proxy.name());
        let mtls = insight.and_then(|it| it.view::<DataplaneInsight>()?.mtls.as_ref());
        mtls.is_some_and(|mtls| !mtls.issued_backend.is_empty())
    }

    /// It has the names that the instance's certificate has now, and those that it may get next.
    pub(super) fn owner(&self, instance: &ServiceInstance<'_>) -> Option<Owner> {
        if !self.accepts_mtls(instance) {
            return None;
        }

        let mut identities = BTreeSet::new();
        if self.spec.mtls_enabled() {
            // The certificate has all services of the Dataplane, so one is enough.
            let service = instance.inbound.service().map(str::to_owned).or_else(|| {
                let mut all = instance.dataplane.identities(&instance.proxy.labels);
                all.pop_first()
            });
            identities.extend(service.map(|it| format!("spiffe://{}/{it}", self.name)));
        }
        if has_identities(self.spec) {
            identities.extend(names_of(self.world, instance.proxy, self.zone));
        }

        (!identities.is_empty()).then(|| Owner {
            statistics: instance.statistics_by_address(),
            identities: identities.into_iter().collect(),
            is_on_local_ips: instance.is_on_local_ips(),
            excluded_clients: InboundExclusions::read(&instance.proxy.labels).client_list(),
        })
    }

    fn rows_of(&self, dataplane: &str) -> BTreeMap<SocketAddr, Owner> {
        let stored = self.world.find(Kind::Dataplane, self.name, dataplane);
        let instances = stored.into_iter().flat_map(ServiceInstance::all_of);

        let mut rows = BTreeMap::<SocketAddr, Owner>::new();
        for instance in instances.take(MAX_ROWS_OF_DATAPLANE) {
            let mut addresses = instance.listed_addresses().peekable();
            let Some(owner) = addresses.peek().and_then(|_| self.owner(&instance)) else {
                continue;
            };
            for address in addresses.take(MAX_ROWS_OF_DATAPLANE - rows.len()) {
                // A Pod has an inbound for each Service that selects its port.
                if rows.get(&address).is_none_or(|other| owner < *other) {
                    rows.insert(address, owner.clone());
                }
            }
        }
        rows
    }
}

/// The Dataplanes whose rows may differ in a later world.
pub struct OutdatedRows(BTreeSet<Arc<str>>);

/// Builds the listed addresses of one mesh.
pub struct ListedTable {
    mesh: Arc<str>,
    zone: String,
    /// The world that the pages were built from.
    basis: Option<World>,
    /// The addresses of the rows of each Dataplane.
    written: BTreeMap<Arc<str>, Box<[SocketAddr]>>,
    pages: BTreeMap<String, Arc<Page>>,
}

impl ListedTable {
    pub fn new(mesh: Arc<str>, zone: String) -> ListedTable {
        ListedTable {
            mesh,
            zone,
            basis: None,
            written: BTreeMap::new(),
            pages: BTreeMap::new(),
        }
    }

    /// Makes the next update write all rows.
    pub fn reset(&mut self) {
        *self = ListedTable::new(self.mesh.clone(), self.zone.clone());
    }

    /// Goes on to a world in which no row differs, and otherwise returns the work for
    /// [`ListedTable::update`]. Without the mesh, the table stays as it is.
    pub fn compare(&mut self, world: &World) -> Option<OutdatedRows> {
        let Some(basis) = &self.basis else {
            return Some(self.all_rows(world));
        };
        world.mesh(&self.mesh)?;

        let listing = ListingMesh::of(world, &self.mesh, &self.zone);
        let reads_insights = listing.as_ref().is_some_and(ListingMesh::is_permissive);
        let changes = world.changes_since(basis);
        let all = changes.policy.iter().chain(&changes.status);

        let mut outdated = BTreeSet::new();
        for key in all.filter_map(Change::key) {
            match key.kind {
                Kind::Mesh if key.name == self.mesh => return Some(self.all_rows(world)),
                _ if key.mesh != self.mesh => {}
                Kind::MeshIdentity => return Some(self.all_rows(world)),
                Kind::Dataplane if listing.is_some() => outdated.extend([key.name.clone()]),
                Kind::DataplaneInsight if reads_insights => outdated.extend([key.name.clone()]),
                _ => {}
            }
        }

        if outdated.is_empty() {
            self.basis = Some(world.clone());
            return None;
        }
        Some(OutdatedRows(outdated))
    }

    fn all_rows(&self, world: &World) -> OutdatedRows {
        let stored = world.list_in(Kind::Dataplane, &self.mesh);
        let names = stored.map(|dataplane| dataplane.key.name.clone());
        OutdatedRows(names.chain(self.written.keys().cloned()).collect())
    }

    /// Writes the rows that [`ListedTable::compare`] has returned for this world. Returns the pages
    /// if they have changed, or are the first ones. After an error it needs a reset.
    pub fn update(
        &mut self,
        world: &World,
        outdated: OutdatedRows,
    ) -> Result<Option<ListedPages>, PageError> {
        let mut has_changed = self.basis.replace(world.clone()).is_none();

        for (name, rows) in self.changed_rows(world, outdated) {
            let before = self.pages.get(&name);
            let mut page = before.map_or_else(|| Page::empty(&name), |it| Page::clone(it));
            if page.change(rows)?.is_empty() {
                continue;
            }

            has_changed = true;
            if page.is_empty() {
                self.pages.remove(&name);
            } else {
                self.pages.insert(name, Arc::new(page));
            }
        }

        Ok(has_changed.then(|| ListedPages {
            revision: world.index(),
            pages: self.pages.values().cloned().collect(),
        }))
    }

    /// The rows to write and to remove, by the names of their pages.
    fn changed_rows(
        &mut self,
        world: &World,
        OutdatedRows(dataplanes): OutdatedRows,
    ) -> BTreeMap<String, Vec<Row>> {
        let mesh = ListingMesh::of(world, &self.mesh, &self.zone);

        let mut by_page = BTreeMap::<String, Vec<Row>>::new();
        for dataplane in dataplanes {
            let before = self.written.remove(&dataplane).unwrap_or_default();
            let after = mesh.as_ref().map(|mesh| mesh.rows_of(&dataplane));
            let after = after.unwrap_or_default();

            let removed = before.iter().filter(|it| !after.contains_key(it));
            for address in removed.chain(after.keys()) {
                let row = Row {
                    service: address.to_string(),
                    id: dataplane.to_string(),
                    value: after.get(address).map(|it| it.encode_to_vec().into()),
                };
                let page = Table::Listed.page_of(&row.service);
                by_page.entry(page).or_default().push(row);
            }

            if !after.is_empty() {
                self.written.insert(dataplane, after.into_keys().collect());
            }
        }
        by_page
    }
}
