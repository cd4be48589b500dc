//! Converts random meshes with `mtls` and tags by the steps of `convert`, and undoes the steps.
//!
//! Every request must have the ends that it had at first. That is checked after each step, and also
//! while only the Envoys of one zone have it. No inbound of a strict mesh may take plain text.

use super::{
    super::{
        control::{Configurations, Control},
        envoys::Envoys,
        seeds,
        traffic::{Seen, Traffic},
    },
    layout::{APPLICATIONS, Call, SLOTS, Write, ZonePorts, address_of, zone_and_name},
    old_meshes::{self, OldMesh},
    planes::{Deployment, EAST, GLOBAL, WEST, settle},
    proxies::{self, Generator},
};
use ikada_admission::safeguards::{Intent, harm_between};
use ikada_convert::steps::{self, Condition, Options, Place, Step, Steps};
use ikada_explain::Explainer;
use ikada_model::{Kind, Mesh, Resource, rest};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, Write as _},
    net::TcpStream,
    sync::Arc,
};

/// The ends of a request at first are those of this many tries.
const FIRST_TRIES: usize = 80;
/// Later it is sent at least this often, and until each of those ends has occurred.
const TRIES: usize = 3;
const MOST_TRIES: usize = 1000;

/// A denial is a closed connection or a 403, depending on the kind of permission.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Arrived(Seen),
    Stopped,
}

struct Oracle {
    control: Control,
    ports: ZonePorts,
    generator: Generator,
    envoys: Envoys,
    traffic: Traffic,
    counts: BTreeMap<String, usize>,
}

/// One mesh on its way.
struct Run<'a> {
    seed: u64,
    mesh: &'a OldMesh,
    deployment: Deployment,
    loaded: Configurations,
    /// The ends of each call before the first step.
    expected: Vec<BTreeSet<End>>,
}

/// The resources as a client of the REST API reads them.
fn read(world: &World, kinds: impl IntoIterator<Item = Kind>) -> Vec<Resource> {
    let stored = kinds.into_iter().flat_map(|kind| world.list(kind));
    let bodies = stored.map(|resource| rest::to_value(resource, &Value::Null));
    bodies
        .map(|body| rest::from_value_verbatim(&body).unwrap())
        .collect()
}

fn name_of(place: &Place) -> &str {
    match place {
        Place::Global => GLOBAL,
        Place::Zone(name) => name,
    }
}

impl Run<'_> {
    fn assert_holds(&mut self, step: &Step, conditions: &[Condition]) {
        let world = &self.deployment.at(name_of(&step.place)).world;
        for condition in conditions {
            let all = read(world, condition.kinds().iter().copied());
            let unmet = condition.unmet(&all, step.place == Place::Global);
            assert!(
                unmet.is_empty(),
                "seed {}: {}: {condition}: {unmet:?}",
                self.seed,
                step.title
            );
        }
    }
}

impl Oracle {
    fn start() -> Oracle {
        let ports = ZonePorts::claim();
        let envoys = Envoys::start(&SLOTS);
        let applications = APPLICATIONS.into_iter().zip(ports.applications);
        let mut control = Control::new();
        control.explainer = Explainer {
            is_global: true,
            settle: Arc::new(settle),
            ..control.explainer.clone()
        };
        Oracle {
            generator: Generator::new(control.explainer.settings.clone()),
            traffic: Traffic::with_applications(applications, envoys.entrance()),
            counts: BTreeMap::new(),
            control,
            envoys,
            ports,
        }
    }

    fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    fn plan(&self, global: &World) -> Steps {
        let all = read(global, steps::kinds());
        let legacy = self
            .control
            .convert_these(global, &steps::legacy_input(&all), false);
        let options = Options {
            home: Place::Global,
            dns_domain: "mesh".to_owned(),
            service_port: 80,
            accepts_changes: false,
        };
        steps::plan(
            global.mesh("default").unwrap(),
            &all,
            &legacy.unwrap().plan,
            &options,
        )
    }

    fn generate(&mut self, deployment: &mut Deployment) -> Configurations {
        deployment.converge(|zone| proxies::insights(zone, &[]));
        let generate = |slot| {
            let (zone, name) = zone_and_name(slot);
            self.generator.generate(deployment.at(zone), name).unwrap()
        };
        SLOTS.into_iter().map(generate).collect()
    }

    /// The clients start anew, so that each check has new handshakes and no ejections.
    fn load(&mut self, configurations: &Configurations) {
        let mut servers = configurations.clone();
        for (slot, own) in SLOTS.into_iter().zip(&mut servers) {
            if slot.contains("client") {
                own.clear();
            }
        }
        self.envoys.load(&servers).unwrap();
        self.envoys.load(configurations).unwrap();
    }

    fn send(&self, call: &Call) -> End {
        match self.traffic.send(&call.probe) {
            Seen::Stopped { .. } => End::Stopped,
            arrived => End::Arrived(arrived),
        }
    }

    fn answers_plain_text(&self, slot: &str) -> bool {
        let address = (address_of(slot), self.ports.shared.http);
        let mut connection = TcpStream::connect(address).unwrap();
        connection
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            .unwrap();
        let mut start = [0; 4];
        connection.read_exact(&mut start).is_ok() && start == *b"HTTP"
    }

    fn check(&mut self, run: &mut Run<'_>, configurations: Configurations, when: &str) {
        if configurations == run.loaded {
            return;
        }
        self.load(&configurations);
        run.loaded = configurations;
        self.count("configurations that were checked");
        let context = format!("{}\nIKADA_ORACLE_SEEDS={}: {when}", run.mesh, run.seed);
        for (call, expected) in run.mesh.calls.iter().zip(&run.expected) {
            let mut ends = BTreeSet::new();
            for tries in 1..=MOST_TRIES {
                ends.insert(self.send(call));
                if tries >= TRIES && ends.is_superset(expected) {
                    break;
                }
            }
            assert_eq!(ends, *expected, "{context}: {call:?}");
        }
        for slot in old_meshes::SERVERS {
            assert_eq!(
                self.answers_plain_text(slot),
                run.mesh.is_permissive,
                "{context}: {slot}"
            );
        }
    }

    fn apply(&mut self, run: &mut Run<'_>, step: &Step) {
        run.assert_holds(step, &step.requires);
        let plane = run.deployment.at(name_of(&step.place));
        let before = plane.world.clone();
        for change in &step.changes {
            match change.after.as_ref().map(|body| body.value()) {
                Some(body) => plane
                    .write(body)
                    .unwrap_or_else(|error| panic!("{error}: {body}")),
                None => plane.delete(&json!(change.id)),
            }
        }
        let now = ikada_model::now();
        let harm = harm_between(
            &plane.settings(),
            &before,
            &plane.world,
            Intent::Change,
            now,
        );
        let permissions = plane.world.list(Kind::MeshTrafficPermission);
        let permissions =
            String::from_iter(permissions.map(|it| format!("\n{}: {}", it.name(), it.spec.text())));
        assert_eq!(harm, None, "seed {}: {}{permissions}", run.seed, step.title);

        let next = self.generate(&mut run.deployment);
        run.assert_holds(step, &step.awaits);
        let early = [EAST, WEST][usize::from(run.seed % 2 == 1)];
        let mut partly = run.loaded.clone();
        for at in (0..SLOTS.len()).filter(|at| SLOTS[*at].starts_with(early)) {
            partly[at].clone_from(&next[at]);
        }
        self.check(run, partly, &format!("{}, only in {early}", step.title));
        self.check(run, next, &step.title);
    }

    fn examine(&mut self, seed: u64) {
        self.generator.begin();
        let mesh = old_meshes::of_seed(seed, &self.ports);
        let mut deployment = Deployment::start(self.control.empty.clone());
        for Write { place, body } in &mesh.writes {
            deployment
                .at(place)
                .write(body)
                .unwrap_or_else(|error| panic!("{error}: {body}"));
            deployment.sync();
        }
        let loaded = self.generate(&mut deployment);
        let planned = self.plan(&deployment.global.world);
        if let Some(obstacle) = planned.obstacles.first() {
            return self.count(&format!(
                "refused: {} {:.60}",
                obstacle.id.kind, obstacle.reason
            ));
        }
        self.load(&loaded);
        let ends = |call| (0..FIRST_TRIES).map(|_| self.send(call)).collect();
        let expected: Vec<BTreeSet<End>> = mesh.calls.iter().map(ends).collect();
        for end in expected.iter().flatten() {
            self.count(if *end == End::Stopped {
                "calls that stop"
            } else {
                "calls that arrive"
            });
        }
        let mut run = Run {
            seed,
            mesh: &mesh,
            deployment,
            loaded,
            expected,
        };
        for step in &planned.steps {
            self.apply(&mut run, step);
        }
        let global = &run.deployment.global.world;
        assert!(
            global
                .mesh("default")
                .unwrap()
                .view::<Mesh>()
                .unwrap()
                .mtls
                .is_none()
        );
        if planned
            .kept
            .iter()
            .all(|kept| ["ZoneIngress", "Dataplane"].contains(&kept.id.kind.as_str()))
        {
            let again = self.plan(global);
            assert!(
                again.steps.is_empty() && again.obstacles.is_empty(),
                "{seed}: {again:?}"
            );
            let without_tags = old_meshes::without_tags(&planned.steps);
            without_tags
                .iter()
                .for_each(|step| self.apply(&mut run, step));
            without_tags
                .iter()
                .for_each(|step| self.apply(&mut run, &step.reversed()));
            self.count("meshes that need no tags");
        }
        for step in planned.steps.iter().rev() {
            self.apply(&mut run, &step.reversed());
        }
        self.count("conversions");
    }
}

fn run(seeds: &[u64]) {
    let mut oracle = Oracle::start();
    seeds.iter().for_each(|seed| oracle.examine(*seed));
    eprintln!("{} seeds: {:#?}", seeds.len(), oracle.counts);
    let count = |name: &str| oracle.counts.get(name).copied().unwrap_or_default();
    assert!(
        count("conversions") * 2 > seeds.len(),
        "too many meshes are refused"
    );
    assert!(
        seeds.len() < 5 || count("calls that arrive") > 0 && count("calls that stop") > 0,
        "one-sided meshes"
    );
}

#[test]
fn steps_keep_the_traffic_on_real_envoys() {
    if std::env::var_os("IKADA_ORACLE_SEEDS").is_some() {
        run(&seeds(0));
    } else {
        run(&[2, 3]);
    }
}

#[test]
#[ignore = "soak"]
fn steps_keep_the_traffic_of_hundreds_of_meshes() {
    run(&seeds(200));
}
