//! Runs one case: it writes the resources, loads the zones' configurations, and has the global's
//! answers checked before a change, during a failover, and after the change.

use super::{
    super::{
        control::{Configurations, Control},
        envoys::Envoys,
        judge::{Difference, require},
        traffic::{Seen, Traffic},
    },
    cases::{Case, Change, PRODUCER_PATH, PRODUCER_TIMEOUT},
    diff::{self, Phase},
    layout::{APPLICATIONS, Call, INGRESS_NAMES, SLOTS, Write, ZonePorts, zone_and_name},
    planes::{Deployment, EAST, GLOBAL, WEST, settle},
    proxies::{self, Generator},
    why::{self, Trial},
};
use ikada_api_types::explain::Impact;
use ikada_explain::{Explainer, Scope, Visibility};
use ikada_model::Kind;
use ikada_world::World;
use std::{collections::BTreeMap, sync::Arc};

/// The instance that is lost in a failover.
const LOST: &str = "east/web-1";

pub struct Oracle {
    pub ports: ZonePorts,
    pub counts: BTreeMap<String, u64>,
    /// An empty mesh with its keys.
    empty: World,
    explainer: Explainer,
    generator: Generator,
    pub envoys: Envoys,
    traffic: Traffic,
}

/// The same configurations, but empty for some slots.
fn without(configurations: &Configurations, is_empty: impl Fn(&str) -> bool) -> Configurations {
    let slots = SLOTS.into_iter().zip(configurations);
    let kept = slots.map(|(slot, own)| if is_empty(slot) { &[][..] } else { &own[..] });
    kept.map(<[_]>::to_vec).collect()
}

fn converge(deployment: &mut Deployment, case: &Case) {
    deployment.converge(|zone| {
        let is_unified = case.unified == Some(zone.name);
        let features = Vec::from_iter(is_unified.then_some("feature-unified-resource-naming"));
        proxies::insights(zone, &features)
    });
}

impl Oracle {
    pub fn start() -> Oracle {
        let ports = ZonePorts::claim();
        let envoys = Envoys::start(&SLOTS);
        let applications = APPLICATIONS.into_iter().zip(ports.applications);
        let Control {
            empty, explainer, ..
        } = Control::new();
        Oracle {
            counts: BTreeMap::new(),
            empty,
            generator: Generator::new(explainer.settings.clone()),
            explainer: Explainer {
                is_global: true,
                settle: Arc::new(settle),
                ..explainer
            },
            traffic: Traffic::with_applications(applications, envoys.entrance()),
            envoys,
            ports,
        }
    }

    pub fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    /// Writes a policy if it is valid. Random ones sometimes break a rule.
    fn write(&mut self, deployment: &mut Deployment, Write { place, body }: &Write) {
        if let Err(reason) = deployment.at(place).write(body) {
            let kind = body["type"].as_str().unwrap();
            self.count(&format!("rejected {kind}: {reason:.100}"));
        }
    }

    fn deploy(&mut self, case: &Case) -> Result<Deployment, Difference> {
        let mut deployment = Deployment::start(self.empty.clone());
        let (of_global, of_zones): (Vec<&Write>, Vec<&Write>) =
            case.base.iter().partition(|write| write.place == GLOBAL);
        for writes in [of_global, of_zones] {
            for Write { place, body } in writes {
                let written = deployment.at(place).write(body);
                require!(
                    written.is_ok(),
                    "the layout is rejected",
                    "{written:?}: {body}"
                );
            }
            deployment.sync();
        }
        for write in &case.policies {
            self.write(&mut deployment, write);
            // The age of legacy policies decides between them, and a zone counts it from their
            // arrival.
            if write.body["spec"].is_null() {
                deployment.sync();
            }
        }
        converge(&mut deployment, case);
        Ok(deployment)
    }

    pub fn examine(&mut self, case: &Case) -> Result<(), Difference> {
        self.generator.begin();
        let mut deployment = self.deploy(case)?;
        let online = deployment.global.world.clone();
        let configurations = self.generate(&mut deployment)?;
        if let Some(write) = &case.outage {
            deployment.disconnect(WEST);
            self.write(&mut deployment, write);
        }
        let unchanged = deployment.global.world.clone();
        let body = match &case.change {
            Change::Write(body) => {
                self.write(&mut deployment, &Write::new(GLOBAL, body.clone()));
                body
            }
            Change::Delete(body) => {
                deployment.global.delete(body);
                body
            }
        };
        let scope = Scope {
            includes: &|_| true,
            shows_content: &|_| true,
        };
        let changed = &deployment.global.world;
        let is_changed = !changed.changes_since(&unchanged).policy.is_empty();
        let impact = self.explainer.impact(&unchanged, changed, &scope);
        let examples = diff::examples(&impact, &case.calls);
        let mut calls = case.calls.clone();
        calls.extend(examples.iter().map(|(_, call)| call.clone()));

        let before = self.observe(&online, configurations, &calls)?;
        self.fail_over(&before)?;
        converge(&mut deployment, case);
        let configurations = self.generate(&mut deployment)?;
        let after = self.observe(&deployment.global.world, configurations, &calls)?;
        if case.outage.is_some() {
            self.count("changes while a zone is offline");
            let names_it = impact.incomplete.iter().any(|text| text.contains(WEST));
            require!(
                names_it || !is_changed,
                "diff does not name an offline zone",
                "{:?}",
                impact.incomplete
            );
            return Ok(());
        }
        let pairs: Vec<[&Trial; 2]> = std::iter::zip(&before.trials, &after.trials)
            .map(|(old, new)| [old, new])
            .collect();
        for ((listed, _), pair) in examples.iter().zip(&pairs[case.calls.len()..]) {
            diff::check_listed(listed, *pair)?;
            self.count("listed calls that were sent");
        }
        let kind = body["type"].as_str().unwrap();
        self.check_effects(&impact, kind, &pairs[..case.calls.len()])?;
        diff::check_proxies(&impact, [&before, &after])
    }

    fn check_effects(
        &mut self,
        impact: &Impact,
        kind: &str,
        pairs: &[[&Trial; 2]],
    ) -> Result<(), Difference> {
        let unreachable = impact.unreachable.as_ref().unwrap();
        let mut reasons = unreachable.incomplete.iter();
        let has_gaps = reasons.any(|it| !crate::is_about_reports(it));
        let is_complete = impact.incomplete.is_empty() && !has_gaps;
        self.count(if is_complete {
            "complete diffs"
        } else {
            "incomplete diffs"
        });
        for &pair in pairs {
            if let Some(effect) = diff::effect(pair) {
                diff::check_effect(impact, effect, pair, kind.ends_with("TrafficPermission"))?;
                self.count(&format!("calls that become {effect:?}"));
                if kind == "Zone" {
                    self.count("calls that a disabled zone changes");
                }
            }
        }
        Ok(())
    }

    fn generate(&mut self, deployment: &mut Deployment) -> Result<Configurations, Difference> {
        let generate = |slot| {
            let (zone, name) = zone_and_name(slot);
            self.generator.generate(deployment.at(zone), name)
        };
        let all: Result<_, _> = SLOTS.into_iter().map(generate).collect();
        all.map_err(|text| Difference {
            check: "an accepted mesh is not generated",
            text,
        })
    }

    fn load(&mut self, configurations: &Configurations) -> Result<(), Difference> {
        self.envoys.load(configurations).map_err(|text| Difference {
            check: "an accepted mesh does not load",
            text,
        })
    }

    /// Loads the zones' configurations, and checks the answers that follow from the global's world.
    fn observe(
        &mut self,
        global: &World,
        configurations: Configurations,
        calls: &[Call],
    ) -> Result<Phase, Difference> {
        // These would keep their ejections, and their connections through an ingress.
        let has_memory = |slot: &str| slot.contains("client") || slot.contains("egress");
        self.load(&without(&configurations, has_memory))?;
        self.load(&configurations)?;
        let explainer = Explainer {
            visibility: Some(Visibility {
                zone: None,
                is_current: true,
                has_insights: true,
                instances: None,
            }),
            ..self.explainer.clone()
        };
        let inquiry = explainer.inquiry(global);
        let asked = calls.iter().map(|call| Trial::ask(&inquiry, call));
        let mut trials = asked.collect::<Result<Vec<_>, _>>()?;
        why::run(&mut trials, &self.traffic)?;
        for trial in &trials {
            self.count(&format!("verdict {:?}", trial.verdict()));
            self.count_crossing(global, trial);
        }
        Ok(Phase {
            configurations,
            trials,
        })
    }

    /// Counts what the calls have used that reach an application in the other zone.
    fn count_crossing(&mut self, global: &World, trial: &Trial) {
        let crossing = trial.ends.iter().find_map(|seen| match seen {
            Seen::Arrived {
                application,
                path,
                timeout,
                ..
            } if application != "outside" => {
                let zone = if application == "web-1" { EAST } else { WEST };
                (zone != trial.call.zone).then_some((path, timeout))
            }
            _ => None,
        });
        let (Some((path, timeout)), Some(answer)) = (crossing, &trial.answer) else {
            return;
        };
        let endpoints = || {
            answer
                .backends
                .iter()
                .flat_map(|backend| &backend.endpoints)
        };
        let is_named = |address: &str| INGRESS_NAMES.iter().any(|name| address.starts_with(name));
        let mut proxies = endpoints().filter_map(|endpoint| endpoint.proxy.as_ref());
        let uses = [
            ("", true),
            (" by a name", endpoints().any(|it| is_named(&it.address))),
            (
                " through an egress",
                proxies.any(|it| it.name == "egress-1"),
            ),
            (
                " to a multi-zone service",
                trial.call.probe.service.ends_with("-all"),
            ),
            (
                " with a producer policy",
                path.starts_with(PRODUCER_PATH) || *timeout == Some(PRODUCER_TIMEOUT),
            ),
            (
                " with an identity",
                global.list(Kind::MeshIdentity).next().is_some(),
            ),
        ];
        for (what, _) in uses.into_iter().filter(|(_, is_used)| *is_used) {
            self.count(&format!("calls that cross zones{what}"));
        }
    }

    /// Stops the instance in east without telling any control plane.
    fn fail_over(&mut self, phase: &Phase) -> Result<(), Difference> {
        let (zone, name) = zone_and_name(LOST);
        let is_affected = |trial: &&Trial| trial.call.zone == zone && trial.fails_over_from(name);
        for trial in phase.trials.iter().filter(is_affected) {
            self.load(&without(&phase.configurations, |slot| slot == LOST))?;
            let has_arrived = trial.check_failover(&self.traffic)?;
            self.count(if has_arrived {
                "failovers that arrive"
            } else {
                "failovers that stop"
            });
        }
        Ok(())
    }
}
