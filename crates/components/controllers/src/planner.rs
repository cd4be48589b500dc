//! Runs the controllers of services for one mesh, each as a stage with its own budget.

use crate::{
    ServiceOptions,
    changes::{Touched, Work},
    derived::Derived,
    display_names, identities, legacy,
    legacy_vips::{self, LegacyVips},
    mesh_services::{self, custom_selectors::CustomSelectors},
    plan::Plan,
    stages::{self, Problems, Stage},
    vips::{self, Allocator},
};
use ikada_metrics::Component;
use ikada_model::{Kind, Mesh, mesh::MeshServicesMode, now};
use ikada_policy::budget::{self, Limits};
use ikada_world::World;
use std::{collections::HashMap, sync::Arc, time::Instant};

/// Plans one mesh at a time, and keeps the allocators and indexes between plans.
pub struct MeshPlanner {
    vips: Allocator,
    legacy: Option<LegacyVips>,
    derived: Derived,
    custom_selectors: CustomSelectors,
    pub identities: identities::Memory,
    problems: HashMap<Arc<str>, Problems>,
    /// The budget of a stage in an empty mesh.
    pub budget: Limits,
}

impl MeshPlanner {
    /// A range of addresses that cannot be used is the matter of its own kind alone; `faults` tells
    /// people of it.
    pub fn new(options: &ServiceOptions, faults: &mut Vec<String>) -> MeshPlanner {
        let ranges = [
            (Kind::MeshService, "ipam.meshService.cidr", &*options.cidr),
            (
                Kind::MeshExternalService,
                "ipam.meshExternalService.cidr",
                &*options.external_cidr,
            ),
            (
                Kind::MeshMultiZoneService,
                "ipam.meshMultiZoneService.cidr",
                &*options.multi_zone_cidr,
            ),
        ];
        let [vips, external, multi_zone] = vips::allocators(ranges, faults);

        let mut legacy = options.legacy_cidr.as_deref().and_then(|cidr| {
            LegacyVips::new(cidr, options.service_vips, &options.dns_domain)
                .map_err(|e| {
                    faults.push(format!(
                        "dnsServer.CIDR: {e}. Until this is fixed, legacy services get no virtual \
                         IPs"
                    ))
                })
                .ok()
        });
        if let Some(legacy) = &mut legacy {
            for other in [&vips, &external, &multi_zone] {
                legacy.exclude(other);
            }
        }

        MeshPlanner {
            vips,
            legacy,
            derived: Derived::new(external, multi_zone),
            custom_selectors: CustomSelectors::default(),
            identities: identities::Memory::default(),
            problems: HashMap::new(),
            budget: Limits::MESH,
        }
    }

    pub fn start_over(&mut self, world: &World) {
        for (kind, allocator) in self.allocators() {
            allocator.reserve(vips::stored(world, kind));
        }
        self.legacy.iter_mut().for_each(LegacyVips::start_over);
        self.derived.start_over();
        self.custom_selectors = CustomSelectors::default();
    }

    pub fn allocators(&mut self) -> impl Iterator<Item = (Kind, &mut Allocator)> {
        std::iter::once((Kind::MeshService, &mut self.vips)).chain(self.derived.allocators())
    }

    pub fn is_stopped(&self, mesh: &str) -> bool {
        self.problems.get(mesh).is_some_and(Problems::stop)
    }

    /// Everything that has to be written for one mesh, if only this part of it can have changed.
    /// The plan has all problems of the mesh.
    pub fn plan(
        &mut self,
        world: &World,
        mesh: &str,
        part: &Work,
        options: &ServiceOptions,
    ) -> Plan {
        // A stage that was stopped has missed changes.
        let part = if self.is_stopped(mesh) {
            Work::WHOLE
        } else {
            part.clone()
        };
        let mut plan = Plan::default();
        let mut problems = self.problems.remove(mesh).unwrap_or_default();
        let limits = stages::limits(world, mesh, self.budget);
        let resource = world.mesh(mesh);

        if let Some(touched) = &part.services {
            problems.run(Stage::MeshServices, limits, &mut plan, || {
                Some(self.plan_services(world, mesh, touched, options))
            });
            problems.run(Stage::LegacyVips, limits, &mut plan, || {
                self.plan_legacy_vips(world, mesh, touched, options)
            });
            problems.run(Stage::ServiceInsight, limits, &mut plan, || {
                Some(Plan {
                    ops: legacy::plan_insight(world, resource?),
                    ..Plan::default()
                })
            });
        }
        if let Some(touched) = &part.derived {
            problems.run(Stage::Statuses, limits, &mut plan, || {
                let mut notes = Vec::new();
                let ops = self
                    .derived
                    .plan(world, mesh, touched, &options.zone, &mut notes);
                Some(Plan {
                    ops,
                    notes,
                    effort: std::mem::take(&mut self.derived.effort),
                    ..Plan::default()
                })
            });
        }
        if part.services == Some(Touched::Whole) {
            display_names::plan(world, mesh, &mut plan.ops);
        }

        plan.effort.exhaustions += self.vips.take_exhaustions();
        plan.problems = problems.list();
        self.problems
            .extend(resource.map(|resource| (resource.key.name.clone(), problems)));
        plan
    }

    fn plan_legacy_vips(
        &mut self,
        world: &World,
        mesh: &str,
        part: &Touched,
        options: &ServiceOptions,
    ) -> Option<Plan> {
        let with_legacy_services = world.mesh(mesh).filter(|resource| {
            let spec = resource.view::<Mesh>();
            spec.is_none_or(|it| it.mesh_services.mode != MeshServicesMode::Exclusive)
        });

        let mut plan = Plan::default();
        if let Some(resource) = with_legacy_services {
            if let Some(legacy) = &mut self.legacy {
                return legacy.plan(world, resource, part, &options.zone);
            }
            if let Some(cidr) = &options.legacy_cidr {
                let reason = format!("{cidr:?} is not an IPv4 CIDR");
                plan.problems.push(legacy_vips::lack_of_vips(reason));
            }
        }
        Some(plan)
    }

    fn plan_services(
        &mut self,
        world: &World,
        mesh: &str,
        part: &Touched,
        options: &ServiceOptions,
    ) -> Plan {
        let cx = mesh_services::Context {
            zone: &options.zone,
            now: now(),
            grace: options.grace,
            by_workload: options.by_workload,
            custom_selectors: self.custom_selectors.update(world, mesh, part, options),
        };

        let began = Instant::now();
        let mut plan = mesh_services::plan(world, mesh, part, &cx, &mut self.vips);
        plan.effort.add(Component::MeshServiceStatus, began);

        if let Some(resource) = world.mesh(mesh)
            && let Some(spec) = resource.view::<Mesh>()
        {
            budget::for_kind(Kind::MeshIdentity, || {
                identities::plan(
                    world,
                    (resource, spec),
                    cx.zone,
                    (cx.now, Instant::now()),
                    &mut self.identities,
                    &mut plan,
                )
            });
        }
        plan
    }
}
