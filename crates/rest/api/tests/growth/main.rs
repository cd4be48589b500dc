//! Counts the generation steps of every endpoint among 100 and 400 services. A new endpoint needs a
//! class in `requests`. `--nocapture` shows the counts.
//!
//! `memory` counts allocations.
//!
//! The counters belong to the process, so these tests have their own program, and run one by one.

mod backends;
mod memory;
mod mesh;
mod requests;

use http::Method;
use ikada_api::endpoints;
use ikada_envoy::generation_steps;
use mesh::{MeshLayout, SUBJECT, ServedMesh};
use parking_lot::Mutex;
use requests::{AllowedGrowth, RequestPlan, SampleRequest};
use serde_json::Value;
use std::{collections::BTreeSet, time::Duration};
use tokio::{runtime::Builder, time::sleep};

const SIZES: [usize; 2] = [100, 400];
/// On a busy machine a time limit can lower the count of the small mesh, so this many steps always
/// pass as constant. The large mesh has more teams than this.
const FEW_STEPS: u64 = 32;
/// Linear work grows by a factor of 4 between the sizes, and quadratic work by one of 16.
const MAX_LINEAR_FACTOR: u64 = 5;
const MAX_ATTEMPTS: usize = 10;

static COUNTER_TURN: Mutex<()> = Mutex::new(());

struct CountedRequest {
    request: SampleRequest,
    /// The error describes an answer that is not as expected.
    steps: Result<u64, String>,
}

/// Runs with a paused clock, while no other test generates anything.
fn run_alone<T>(work: impl Future<Output = T>) -> T {
    let _turn = COUNTER_TURN.lock();
    // The runtime is dropped before the turn, and waits for its blocking tasks.
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(work)
}

/// The most steps that one attempt takes, with those that follow its answer.
async fn count_steps(mesh: &ServedMesh, request: &SampleRequest) -> Result<u64, String> {
    let method = &request.endpoint.method;
    let mut steps = 0;
    let mut last_answer = String::new();
    for _ in 0..MAX_ATTEMPTS {
        let before = generation_steps();
        let (status, text) = mesh.send(method, &request.uri, &request.body).await;
        // The paused clock advances only when no task runs, not even a blocking one.
        sleep(Duration::from_millis(1)).await;
        if !(request.is_expected)(status) {
            return Err(format!("{status}: {text:.500}"));
        }
        if (request.is_complete)(&text) {
            return Ok(steps.max(generation_steps() - before));
        }

        sleep(Duration::from_secs(5)).await;
        steps = steps.max(generation_steps() - before);
        last_answer = text;
    }

    let tail = last_answer.floor_char_boundary(last_answer.len().saturating_sub(1000));
    Err(format!(
        "it is incomplete after {steps} steps: {}",
        &last_answer[tail..]
    ))
}

async fn count_all(layout: MeshLayout) -> Vec<CountedRequest> {
    let mesh = ServedMesh::start(layout).await;
    let world = mesh.world();
    let plan = RequestPlan {
        world: &world,
        layout,
    };

    let mut all = Vec::new();
    for request in plan.all() {
        let steps = count_steps(&mesh, &request).await;
        all.push(CountedRequest { request, steps });
    }
    all
}

fn check_growth(small: &CountedRequest, large: &CountedRequest) -> Result<(), String> {
    let growth = small.request.growth;
    let few = small.steps.clone()?;
    let many = large.steps.clone()?;
    if growth != AllowedGrowth::NoSteps {
        println!("{few:6} {many:6} {}", small.request.name());
    }

    let limit = match growth {
        AllowedGrowth::NoSteps => 0,
        AllowedGrowth::Constant => few.max(FEW_STEPS),
        AllowedGrowth::Linear => few * MAX_LINEAR_FACTOR,
    };
    if many > limit {
        return Err(format!(
            "its steps grow from {few} to {many}, and its class is {growth:?}"
        ));
    }
    Ok(())
}

fn assert_growth_is_allowed(zones: &'static [&'static str]) {
    let [small, large] = SIZES.map(|services| run_alone(count_all(MeshLayout { services, zones })));

    assert_eq!(small.len(), large.len());
    let mut violations = Vec::new();
    for (small, large) in small.iter().zip(&large) {
        if let Err(reason) = check_growth(small, large) {
            violations.push(format!("{}: {reason}", small.request.name()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));

    let most = large.iter().flat_map(|counted| &counted.steps).max();
    assert!(
        most >= Some(&(SIZES[1] as u64)),
        "the counter misses the outbounds of a whole proxy"
    );
}

#[test]
fn every_endpoint_has_a_class() {
    let layout = MeshLayout {
        services: 10,
        zones: &["default"],
    };
    let world = run_alone(async { ServedMesh::start(layout).await.world() });

    let requests = RequestPlan {
        world: &world,
        layout,
    }
    .all();

    let classified = BTreeSet::from_iter(requests.iter().map(|request| request.endpoint.id));
    let ids = endpoints::all().map(|endpoint| endpoint.id);
    let missing = Vec::from_iter(ids.filter(|id| !classified.contains(id)));
    assert!(missing.is_empty(), "add {missing:?} to requests.rs");
}

#[test]
#[ignore = "long"]
fn no_answer_of_a_zone_grows_faster_than_its_subject() {
    assert_growth_is_allowed(&["default"]);
}

#[test]
#[ignore = "long"]
fn no_answer_of_a_global_grows_faster_than_its_subject() {
    assert_growth_is_allowed(&["east", "west"]);
}

#[test]
fn why_generates_one_of_the_alike_instances_of_a_service() {
    let layout = MeshLayout {
        services: 10,
        zones: &["default"],
    };
    let steps_with = |instances: usize| {
        run_alone(async {
            let mesh = ServedMesh::start(layout).await;
            for number in 0..instances {
                let mut instance = layout.instance(0);
                instance["name"] = format!("further-{number}").into();
                instance["networking"]["address"] = format!("10.9.0.{}", number + 1).into();
                let uri = format!("/meshes/default/dataplanes/further-{number}");
                let (status, text) = mesh.send(&Method::PUT, &uri, &instance).await;
                assert!(status.is_success(), "{text}");
            }

            let before = generation_steps();
            let uri = format!("/meshes/default/_why?client=service-1&service={SUBJECT}");
            let (_, text) = mesh.send(&Method::GET, &uri, &Value::Null).await;
            assert!(
                text.contains(&format!("further-{}", instances - 1)),
                "{text}"
            );
            generation_steps() - before
        })
    };

    assert_eq!(steps_with(20), steps_with(2));
}
