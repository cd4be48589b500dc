//! Keeps a catalogue up to date. Each unit is indexed by the inputs that it has read, so a change
//! costs only the units that depend on it.

use super::{
    Catalogue, Edition,
    audiences::{Audiences, Changes},
    shares::{Charge, Shares},
    units::{Notes, Output, Unit},
};
use crate::{
    Memo, POLICIES, Settings,
    destination::resource,
    memo::inputs::{Input, Tracked},
    view::MeshView,
    wire::{naming::Naming, tls::Membership},
};
use ikada_first_use::catalogue::{EVERY_SERVICE, Page, PageError, Row, Table};
use ikada_model::{Kind, Mesh, Tags};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

/// What a unit has contributed.
#[derive(Default)]
struct Written {
    /// Its rows, without their values.
    rows: Vec<(Table, Row)>,
    /// The hashes of the inputs that it has read.
    inputs: Vec<u64>,
    legacy: BTreeSet<Arc<Tags>>,
    lacks_instances: bool,
    notes: Notes,
}

/// The work of one step from a world to the next.
#[derive(Default)]
struct Step {
    outdated: BTreeSet<Arc<Unit>>,
    /// Those of them for which nothing has changed but that there are new Dataplanes.
    gaining: BTreeSet<Arc<Unit>>,
    /// The services in the rows of the other units, and of those that had no instance.
    pressing: BTreeSet<String>,
    /// The rows to write and to remove, by their table and page.
    rows: BTreeMap<(Table, String), Vec<Row>>,
    has_other_notes: bool,
}

/// Builds the catalogue of one edition.
pub struct Builder {
    edition: Edition,
    /// What the catalogue was built from.
    basis: Option<(World, Settings)>,
    units: BTreeMap<Arc<Unit>, Written>,
    /// Each input's hash with a unit that has read it. `None` only starts a range.
    readers: BTreeSet<(u64, Option<Arc<Unit>>)>,
    hasher: RandomState,
    /// The number of units that need each legacy service.
    legacy_users: HashMap<Arc<Tags>, usize>,
    /// The pages that could not be written. No proxy uses the catalogue while there is one.
    broken_pages: BTreeSet<String>,
    shares: Shares,
    catalogue: Arc<Catalogue>,
}

impl Builder {
    pub fn new(edition: Edition) -> Builder {
        Builder {
            edition,
            basis: None,
            units: BTreeMap::new(),
            readers: BTreeSet::new(),
            hasher: RandomState::new(),
            legacy_users: HashMap::new(),
            broken_pages: BTreeSet::new(),
            shares: Shares::default(),
            catalogue: Arc::default(),
        }
    }

    /// The catalogue of the last world that it has followed.
    pub fn catalogue(&self) -> Arc<Catalogue> {
        self.catalogue.clone()
    }

    /// Goes on to another world. Without the mesh, the catalogue stays as it is.
    pub fn follow(&mut self, world: &World, settings: &Settings) -> Changes {
        let edition = self.edition.clone();
        let Some(mesh) = world
            .mesh(&edition.mesh)
            .and_then(|mesh| mesh.view::<Mesh>())
        else {
            return Changes::default();
        };
        let mut step = self.begin(world, settings);
        self.basis = Some((world.clone(), settings.clone()));
        if step.outdated.is_empty() {
            return Changes::default();
        }
        if !self.broken_pages.is_empty() {
            step.outdated.extend(self.units.keys().cloned());
        }
        let memo = Memo::default();
        let membership = Arc::new(Membership::of_kind(
            edition.has_identity,
            edition.has_bundle,
        ));
        let mesh_view = MeshView {
            world: Tracked::new(world, settings),
            memo: &memo,
            tick: memo.see(world, settings),
            mesh_name: &edition.mesh,
            mesh,
            naming: Naming {
                unified: edition.has_unified_naming,
            },
            membership: &membership,
            ipv6: true,
            excerpt: None,
            shares: None,
        };
        while let Some(unit) = step.outdated.pop_first() {
            self.write_unit(&mesh_view.again(), unit, &mut step);
        }
        self.publish(world, step)
    }

    /// Finds the units that are new, or whose inputs differ in this world.
    fn begin(&self, world: &World, settings: &Settings) -> Step {
        let mesh = &self.edition.mesh;
        let basis = self.basis.as_ref();
        let Some((before, old)) = basis.filter(|(_, old)| old.same_but_hosts(settings)) else {
            let policies = POLICIES.iter().map(|policy| policy.kind);
            let outdated = policies
                .chain(resource::KINDS)
                .flat_map(|kind| world.list_in(kind, mesh))
                .filter_map(|resource| Unit::of(&resource.key))
                .chain([Unit::LegacyAddresses])
                .map(Arc::new)
                .chain(self.units.keys().cloned())
                .collect();
            return Step {
                outdated,
                ..Step::default()
            };
        };
        let changes = world.changes_since(before);
        let mut inputs = HashSet::new();
        let mut additions = HashSet::new();
        for change in &changes.policy {
            let is_dataplane = change.key().is_some_and(|key| key.kind == Kind::Dataplane);
            let set = if is_dataplane && change.before.is_none() {
                &mut additions
            } else {
                &mut inputs
            };
            set.extend(Input::changed_by(change, false));
        }
        inputs.extend(
            changes
                .status
                .iter()
                .flat_map(|change| Input::changed_by(change, true)),
        );
        if !Arc::ptr_eq(&old.hosts, &settings.hosts) {
            let names = old.hosts.keys().chain(settings.hosts.keys());
            let moved = names.filter(|name| old.hosts.get(*name) != settings.hosts.get(*name));
            inputs.extend(moved.map(|name| Input::Host(name.as_str().into())));
        }
        let pressing = self.depending_on(&inputs);
        let gaining = &self.depending_on(&additions) - &pressing;
        Step {
            outdated: &pressing | &gaining,
            gaining,
            ..Step::default()
        }
    }

    fn depending_on(&self, inputs: &HashSet<Input>) -> BTreeSet<Arc<Unit>> {
        let mut outdated = BTreeSet::new();
        for input in inputs {
            let hash = self.hasher.hash_one(input);
            let readers = self.readers.range((hash, None)..);
            let readers = readers.take_while(|(read, _)| *read == hash);
            outdated.extend(readers.filter_map(|(_, unit)| unit.clone()));
            if let Input::Resource(key) = input
                && key.mesh == self.edition.mesh
            {
                outdated.extend(Unit::of(key).map(Arc::new));
            }
        }
        outdated
    }

    fn write_unit(&mut self, mesh_view: &MeshView<'_>, unit: Arc<Unit>, step: &mut Step) {
        let before = self.units.remove(&unit).unwrap_or_default();
        for input in before.inputs {
            self.readers.remove(&(input, Some(unit.clone())));
        }
        let exists = match &*unit {
            Unit::Service(key) | Unit::Policy(key) => {
                mesh_view.world.unrecorded().get(key).is_some()
            }
            Unit::LegacyAddresses => true,
            Unit::LegacyService(tags) => self.legacy_users.contains_key(tags),
        };
        let mut output = if exists {
            unit.output(mesh_view)
        } else {
            Output::default()
        };
        if let Unit::Policy(key) = &*unit {
            let budget = mesh_view.world.settings().budget;
            let policy = mesh_view.world.unrecorded().get(key);
            let charge = policy.map(|policy| Charge::of(policy, &output));
            step.outdated.extend(
                self.shares
                    .charge(&unit, charge.unwrap_or_default(), budget),
            );
            if let Some(policy) = policy.filter(|_| self.shares.is_exceeded(&unit, budget)) {
                output.leave_to_node(mesh_view, policy);
            }
        }
        step.has_other_notes |= output.notes != before.notes;
        self.count_legacy_users(&before.legacy, &output.legacy, step);
        if before.lacks_instances || !step.gaining.contains(&unit) {
            let rows = before.rows.iter().chain(&output.rows);
            step.pressing
                .extend(rows.map(|(_, row)| row.service.clone()));
        }
        let rows = step.replace_rows(before.rows, output.rows);
        if !exists {
            return;
        }
        let mut inputs = Vec::new();
        mesh_view
            .world
            .trace(mesh_view.tick)
            .each_input(&mut |input| {
                let hash = self.hasher.hash_one(input);
                if self.readers.insert((hash, Some(unit.clone()))) {
                    inputs.push(hash);
                }
            });
        let written = Written {
            rows,
            inputs,
            legacy: output.legacy,
            lacks_instances: output.lacks_instances,
            notes: output.notes,
        };
        self.units.insert(unit, written);
    }

    fn count_legacy_users(
        &mut self,
        before: &BTreeSet<Arc<Tags>>,
        after: &BTreeSet<Arc<Tags>>,
        step: &mut Step,
    ) {
        for tags in before.symmetric_difference(after) {
            let old = self.legacy_users.remove(tags).unwrap_or_default();
            let new = if after.contains(tags) {
                old + 1
            } else {
                old - 1
            };
            if new > 0 {
                self.legacy_users.insert(tags.clone(), new);
            }
            if old == 0 || new == 0 {
                step.outdated
                    .insert(Arc::new(Unit::LegacyService(tags.clone())));
            }
        }
    }

    fn publish(&mut self, world: &World, step: Step) -> Changes {
        let mut changes = Changes::default();
        let catalogue = Arc::make_mut(&mut self.catalogue);
        let was_broken = !std::mem::take(&mut self.broken_pages).is_empty();
        let mut general = BTreeSet::new();
        for ((table, name), rows) in step.rows {
            let Ok(services) = catalogue.write(table, &name, rows) else {
                self.broken_pages.insert(name);
                continue;
            };
            changes.has_addresses |= table == Table::Addresses && !services.is_empty();
            changes.has_policies |= matches!(table, Table::Policies(_)) && !services.is_empty();
            for service in services {
                match table {
                    Table::Policies(audience) if service == EVERY_SERVICE => {
                        general.insert(audience)
                    }
                    _ => changes.services.insert(service),
                };
            }
        }
        changes.pressing = &changes.services & &step.pressing;
        let before = catalogue.audiences.clone();
        if !self.broken_pages.is_empty() {
            catalogue.audiences = Arc::new(Audiences::reserving_all());
        } else if step.has_other_notes || was_broken {
            let units = self
                .units
                .iter()
                .map(|(unit, written)| (&**unit, &written.notes));
            let units: Vec<_> = units.collect();
            catalogue.outbounds = units.iter().map(|(_, notes)| notes.waiting).sum();
            catalogue.audiences = Arc::new(Audiences::new(world, &units));
        }
        if !Arc::ptr_eq(&before, &catalogue.audiences) {
            changes.add_reservations(&before, &catalogue.audiences);
        }
        for audience in general {
            changes.add_general_row(audience, &before, &catalogue.audiences);
        }
        changes
    }
}

impl Step {
    /// Queues the new rows of a unit and the removal of its others. Returns the new ones without
    /// their values.
    fn replace_rows(
        &mut self,
        mut before: Vec<(Table, Row)>,
        after: Vec<(Table, Row)>,
    ) -> Vec<(Table, Row)> {
        let kept: HashSet<_> = after
            .iter()
            .map(|(table, row)| (table, &row.service, &row.id))
            .collect();
        before.retain(|(table, row)| !kept.contains(&(table, &row.service, &row.id)));
        let mut written = after.clone();
        written.iter_mut().for_each(|(_, row)| row.value = None);
        for (table, row) in before.into_iter().chain(after) {
            let page = (table, table.page_of(&row.service));
            self.rows.entry(page).or_default().push(row);
        }
        written
    }
}

impl Catalogue {
    /// Returns the services whose rows have changed. After an error the page is gone.
    fn write(
        &mut self,
        table: Table,
        name: &str,
        rows: Vec<Row>,
    ) -> Result<Vec<String>, PageError> {
        let Table::Policies(audience) = table else {
            return write_page(&mut self.pages, &mut self.size, name, rows);
        };
        let all = Arc::make_mut(&mut self.policy_pages);
        let mut pages = all.remove(&audience).unwrap_or_default();
        let services = write_page(&mut pages, &mut self.size, name, rows);
        if !pages.is_empty() {
            all.insert(audience, pages);
        }
        services
    }
}

/// `size` is that of the whole catalogue.
fn write_page(
    pages: &mut Vec<Arc<Page>>,
    size: &mut usize,
    name: &str,
    rows: Vec<Row>,
) -> Result<Vec<String>, PageError> {
    let (at, before) = match pages.binary_search_by(|page| (**page.name()).cmp(name)) {
        Ok(at) => (at, pages.remove(at)),
        Err(at) => (at, Arc::new(Page::empty(name))),
    };
    *size -= before.size();

    let mut page = Page::clone(&before);
    let services = page.change(rows)?;
    if !page.is_empty() {
        *size += page.size();
        pages.insert(
            at,
            if services.is_empty() {
                before
            } else {
                Arc::new(page)
            },
        );
    }
    Ok(services)
}
