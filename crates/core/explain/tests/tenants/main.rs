//! No sequence of allowed writes changes another tenant's permissions, identity or calls among its
//! own services, stops its updates, or adds more to its sidecars' work than the manual states.
//!
//! The tenants of a service, a mesh and a namespace make random `writes`, which pass the real
//! access check, translation, admission and controllers of a `zone`. The `rules` compare every
//! stored resource, and each bystander's `delivery` in every mode, with what there was before. They
//! list what a tenant may change, so a new kind of resource is compared without an edit.
//!
//! `tests/e2e/access/isolation.rs` does the same for roles on running nodes, and across zones.

mod delivery;
mod rules;
mod setup;
mod writes;
mod zone;

use delivery::Mode;
use ikada_model::access::ADMIN;
use ikada_rego_evaluator as _;
use ikada_world::World;
use rules::{Baseline, Breach};
use serde_json::json;
use setup::Naming;
use std::collections::BTreeMap;
use writes::Writes;
use zone::{Write, Zone};

/// The number of allowed writes of a seed.
const WRITES: usize = 16;

/// How often the writes of one kind were stored and rejected.
#[derive(Default)]
struct Tally {
    stored: usize,
    rejected: usize,
}

struct Sequence<'a> {
    zone: Zone,
    baseline: Baseline,
    allowed: Vec<Write>,
    /// The world after each allowed write.
    worlds: Vec<World>,
    tallies: &'a mut BTreeMap<String, Tally>,
}

impl Sequence<'_> {
    fn attempt(&mut self, write: Write) {
        let tally = self.tallies.entry(write.kind().to_owned()).or_default();
        if self.zone.attempt(&write).is_err() {
            tally.rejected += 1;
            return;
        }
        tally.stored += 1;
        self.allowed.push(write);
        self.worlds.push(self.zone.world.clone());
    }

    /// After a breach, the last of the allowed writes is the one that has caused it.
    fn check(&mut self) -> Result<(), Breach> {
        let outcome = self.baseline.check(&self.zone.world);
        if outcome.is_err() {
            for (count, world) in (1..).zip(&self.worlds) {
                if let Err(breach) = self.baseline.check(world) {
                    self.allowed.truncate(count);
                    return Err(breach);
                }
            }
        }
        outcome
    }

    fn run(&mut self, seed: u64, period: usize) -> Result<(), Breach> {
        let mut writes = Writes::new(seed);
        self.zone.prepare(setup::tenants());
        for count in (period..=WRITES).step_by(period) {
            while self.allowed.len() < count {
                let write = writes.random(&self.allowed);
                self.attempt(write);
            }
            self.check()?;
        }
        self.baseline.check_updates(&self.zone.world)
    }
}

/// Runs seeds from `IKADA_SEED` on, and checks the rules after each `period` of allowed writes. It
/// lists the seeds that fail by their cause, with the writes of the first.
fn run(offsets: std::ops::Range<usize>, period: usize) {
    let mut tallies = BTreeMap::new();
    let mut failed: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for seed in (ikada_testkit::seed()..)
        .skip(offsets.start)
        .take(offsets.len())
    {
        let naming = Naming::ALL[seed as usize % Naming::ALL.len()];
        let zone = setup::bystanders(naming);
        let mut sequence = Sequence {
            baseline: Baseline::of(&zone.world, &Mode::ALL),
            zone,
            allowed: Vec::new(),
            worlds: Vec::new(),
            tallies: &mut tallies,
        };
        let Err(Breach { harm, details }) = sequence.run(seed, period) else {
            continue;
        };
        let last = sequence.allowed.last().unwrap();
        let cause = format!(
            "{harm:?} by a {} of {}",
            last.kind(),
            last.user.unwrap_or("team")
        );
        if !failed.contains_key(&cause) {
            let writes: Vec<String> = sequence.allowed.iter().map(Write::to_string).collect();
            eprintln!(
                "seed {seed}, {naming:?}:\n{}\n{cause}: {details}\n",
                writes.join("\n")
            );
        }
        failed.entry(cause).or_default().push(seed);
    }
    for (kind, Tally { stored, rejected }) in &tallies {
        eprintln!("{kind}: {stored} stored, {rejected} rejected");
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

#[test]
fn a_tenant_harms_no_other() {
    run(0..1, 8);
}

#[test]
#[ignore = "long"]
fn no_tenant_is_harmed_with_the_other_namings() {
    run(1..Naming::ALL.len(), 8);
}

#[test]
#[ignore = "soak"]
fn a_tenant_harms_no_other_in_thousands_of_writes() {
    let count: usize = std::env::var("IKADA_SEEDS").map_or(200, |text| text.parse().unwrap());
    run(0..count, 1);
}

#[test]
fn a_tenant_that_exceeds_the_budget_loses_only_its_own_service() {
    let (mut zone, baseline) = zone_with_tenants(&[Mode::Whole]);
    zone.prepare(Writes::new(ikada_testkit::seed()).oversized());
    baseline.check(&zone.world).unwrap();
    baseline.check_updates(&zone.world).unwrap();
    let kept = ["_web_", "_api_"].map(|name| baseline.has_cluster(&zone.world, name).unwrap());
    assert_ne!(kept[0], kept[1], "one of the two services must be left out");
}

/// A zone with the tenants, and the baseline from before them. Large writes take seconds in each
/// mode, so their tests name only the one that they are about.
fn zone_with_tenants(modes: &[Mode]) -> (Zone, Baseline) {
    let mut zone = setup::bystanders(Naming::Identity);
    let baseline = Baseline::of(&zone.world, modes);
    zone.prepare(setup::tenants());
    (zone, baseline)
}

#[test]
fn huge_routes_do_not_fill_the_catalogues_of_others() {
    let (mut zone, baseline) = zone_with_tenants(&[Mode::Catalogue]);
    assert!(baseline.has_catalogues());

    zone.prepare(Writes::new(ikada_testkit::seed()).huge_routes());

    baseline.check(&zone.world).unwrap();
}

#[test]
fn a_namespace_does_not_decide_how_the_services_of_others_are_called() {
    let (mut zone, baseline) = zone_with_tenants(&Mode::ALL);

    zone.prepare(writes::tls_policies());
    baseline.check(&zone.world).unwrap();

    // An administrator's policy does decide it.
    let spec = json!({"rules": [{"default": {"mode": "Strict"}}]});
    let strict = json!({"type": "MeshTLS", "name": "all", "spec": spec});
    zone.prepare([Write::rest(ADMIN, "open", strict)]);
    let breach = baseline.check(&zone.world).unwrap_err();
    assert!(breach.details.contains("shelf.depot"), "{breach:?}");
}

#[test]
fn a_certificate_closes_no_other_host_of_a_gateway() {
    let (mut zone, baseline) = zone_with_tenants(&Mode::ALL);
    let [renewal, flawed @ ..] = writes::certificates();
    zone.prepare([renewal]);
    baseline.check(&zone.world).unwrap();

    for write in flawed {
        let is_stored = zone.attempt(&write).is_ok();
        let breach = baseline.check(&zone.world).err();
        assert!(breach.is_none(), "stored: {is_stored}, {breach:?}");
    }
}

#[test]
fn the_rules_find_the_harm_that_an_administrator_can_do() {
    let (start, baseline) = zone_with_tenants(&Mode::ALL);
    baseline.check(&start.world).unwrap();
    for mut resource in setup::documents(include_str!("harmful.yaml")) {
        let expected = resource.as_object_mut().unwrap().remove("harm").unwrap();
        resource["name"] = "harmful".into();
        let mut zone = Zone::new(start.world.clone());
        zone.prepare([Write::of_administrator(resource)]);
        let breach = baseline.check(&zone.world).err();
        let found = breach.as_ref().map(|breach| format!("{:?}", breach.harm));
        assert_eq!(found.as_deref(), expected.as_str(), "{breach:?}");
    }
}
