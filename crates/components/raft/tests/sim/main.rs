//! Whole nodes of the replicated store, simulated: the real store, log, snapshots, recovery,
//! forwarding and membership on a simulated network, disk and clock, in one thread, so that a run
//! is repeated by its seed. See docs/contribute/testing.md.
//!
//! Each run is its own process, because tokio keeps counters in statics. Simulated TCP never
//! retransmits, so every call needs a deadline.

mod admin;
mod clients;
mod host;
mod judge;
mod model;
mod nemesis;
mod net;
mod run;
mod seeded;
mod trace;

use std::{
    collections::BTreeMap,
    io::Write,
    process::{Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

/// Set in the process that makes one run: its seed.
const SEED: &str = "IKADA_SIM_SEED";
/// Set in that process if the run is a short one.
const SHORT: &str = "IKADA_SIM_SHORT";
/// Prints everything that happens in a run.
const VERBOSE: &str = "IKADA_SIM_VERBOSE";
/// How many seeds `many` runs, and the first one.
const SEEDS: &str = "IKADA_SIM_SEEDS";
const FROM: &str = "IKADA_SIM_FROM";
/// After so many failures `many` ends.
const FAILURES: &str = "IKADA_SIM_FAILURES";
/// Begins the lines that are read by the parent.
const RESULT: &str = "sim-result ";
/// From this many seeds on, every fault of [`EXERCISED`] must have occurred. `make sim` runs more.
const ENOUGH_SEEDS: u64 = 200;
/// The short and the full runs of `make test`. Their seeds start at [`ikada_testkit::seed`], so
/// each commit tries others in CI.
const SHORT_SEEDS: u64 = 8;
const FULL_SEEDS: u64 = 1;
/// The runs of the suite `long`, whose seeds follow those of `make test`.
const MORE_SHORT_SEEDS: u64 = 92;
const MORE_FULL_SEEDS: u64 = 4;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|v| v.parse().ok())
}

/// One run in a process of its own: several libraries count in statics, and their counts decide
/// about order.
#[test]
#[ignore = "child process"]
fn one() {
    let seed = number(SEED).unwrap_or_else(ikada_testkit::seed);
    let verbose = std::env::var_os(VERBOSE).is_some();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .without_time()
            .init();
    }
    std::panic::set_hook(Box::new(|info| {
        let text = format!("panic: {info}").replace('\n', " ");
        eprintln!("{text}");
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            eprintln!("{}", std::backtrace::Backtrace::force_capture());
        }
        if let Ok(mut first) = run::PANIC.lock() {
            first.get_or_insert(text);
        }
    }));
    seeded::seed_the_system(seed);
    let plan = if std::env::var_os(SHORT).is_some() {
        run::Plan::short(seed)
    } else {
        run::Plan::of(seed)
    };
    let outcome = std::thread::Builder::new()
        .stack_size(16 << 20)
        .spawn(move || run::run(seed, &plan, verbose))
        .map(|run| run.join());
    let Ok(Ok(outcome)) = outcome else {
        panic!("seed {seed}: the run itself panicked");
    };
    let mut out = std::io::stdout().lock();
    for (what, count) in &outcome.counts {
        writeln!(out, "{RESULT}count {count} {what}").unwrap();
    }
    writeln!(out, "{RESULT}hash {:016x}", outcome.hash).unwrap();
    if let Some(failure) = outcome.failure {
        if !verbose {
            outcome
                .lines
                .iter()
                .for_each(|line| writeln!(out, "{line}").unwrap());
        }
        writeln!(out, "{RESULT}failed {failure}").unwrap();
        std::process::exit(1);
    }
    writeln!(out, "{RESULT}well").unwrap();
    if verbose {
        println!(
            "seed {seed}: {:.1} s simulated, nothing wrong",
            outcome.simulated.as_secs_f64()
        );
    }
}

/// What a run in another process said.
struct Said {
    hash: String,
    failure: Option<String>,
    counts: BTreeMap<String, u64>,
    output: String,
}

fn run_apart(seed: u64, is_short: bool) -> Said {
    let program = std::env::current_exe().unwrap();
    let mut command = Command::new(program);
    command
        .args([
            "--exact",
            "one",
            "--ignored",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(SEED, seed.to_string())
        .env_remove(VERBOSE)
        .env_remove("RUST_LOG");
    command
        .env_remove(SHORT)
        .envs(is_short.then_some((SHORT, "1")));
    let done = command.stdin(Stdio::null()).output().unwrap();
    let output =
        String::from_utf8_lossy(&done.stdout).into_owned() + &String::from_utf8_lossy(&done.stderr);
    let mut said = Said {
        hash: String::new(),
        failure: None,
        counts: BTreeMap::new(),
        output,
    };
    let mut well = false;
    for line in said
        .output
        .lines()
        .filter_map(|l| l.split_once(RESULT).map(|(_, rest)| rest))
    {
        match line.split_once(' ') {
            Some(("hash", hash)) => said.hash = hash.to_owned(),
            Some(("failed", what)) => said.failure = Some(what.to_owned()),
            Some(("count", rest)) => {
                if let Some((count, what)) = rest.split_once(' ') {
                    said.counts.insert(what.to_owned(), count.parse().unwrap());
                }
            }
            _ => well |= line == "well",
        }
    }
    if !well && said.failure.is_none() {
        said.failure = Some(format!("the process ended with {}", done.status));
    }
    said
}

/// The same seed gives the same run, to the last event.
#[test]
fn a_run_is_repeated_by_its_seed() {
    assert_repeatable(&[3]);
}

#[test]
#[ignore = "long"]
fn more_runs_are_repeated_by_their_seeds() {
    assert_repeatable(&[5, 9]);
}

fn assert_repeatable(seeds: &[u64]) {
    for &seed in seeds {
        let a = run_apart(seed, true);
        let b = run_apart(seed, true);
        assert_eq!(a.hash.len(), 16, "{}", a.output);
        assert_eq!(a.hash, b.hash, "seed {seed}");
        assert_eq!(a.counts, b.counts, "seed {seed}");
    }
}

/// Runs of full length.
#[test]
fn many() {
    let seeds = number(SEEDS).unwrap_or(FULL_SEEDS);
    let counts = run_seeds(0, seeds, false);
    if seeds >= ENOUGH_SEEDS {
        for what in EXERCISED {
            assert!(
                counts.get(*what).is_some_and(|n| *n >= 5),
                "{what}: {:?} in {seeds} runs, so that is not tested",
                counts.get(*what)
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn more_full_runs() {
    run_seeds(FULL_SEEDS, MORE_FULL_SEEDS, false);
}

/// Each short run has faults, and is validated like a full one.
#[test]
fn short_runs() {
    let seeds = number(SEEDS).unwrap_or(SHORT_SEEDS);
    let counts = run_seeds(0, seeds, true);
    if seeds >= MORE_SHORT_SEEDS {
        assert_every_kind_of_fault(&counts);
    }
}

#[test]
#[ignore = "long"]
fn more_short_runs_have_every_kind_of_fault() {
    assert_every_kind_of_fault(&run_seeds(SHORT_SEEDS, MORE_SHORT_SEEDS, true));
}

fn assert_every_kind_of_fault(counts: &BTreeMap<String, u64>) {
    for what in nemesis::KINDS.map(nemesis::Kind::text).into_iter().chain([
        "commands that took effect",
        "linearizable reads",
        "snapshots installed",
    ]) {
        assert!(counts.contains_key(what), "no run had {what}");
    }
}

/// Runs seeds on all cores, and returns the sums of their counts. A failing seed is named with the
/// command that repeats it.
fn run_seeds(skipped: u64, seeds: u64, is_short: bool) -> BTreeMap<String, u64> {
    let from = number(FROM).unwrap_or(ikada_testkit::seed() + 1) + skipped;
    let repeat = if is_short {
        "make sim SHORT=1"
    } else {
        "make sim"
    };
    let next = AtomicU64::new(from);
    let done = Mutex::new((
        0u64,
        BTreeMap::<String, u64>::new(),
        Vec::<(u64, Said)>::new(),
    ));
    let began = Instant::now();
    let workers = std::thread::available_parallelism().map_or(2, |n| n.get());
    let most_failures =
        number(FAILURES).unwrap_or(if number(SEEDS).is_some() { 20 } else { 1 }) as usize;
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= from + seeds || done.lock().unwrap().2.len() >= most_failures {
                        return;
                    }
                    let mut said = run_apart(seed, is_short);
                    if is_short && !said.counts.contains_key(nemesis::FAULTS) {
                        said.failure
                            .get_or_insert_with(|| "the run had no fault".to_owned());
                    }
                    let mut done = done.lock().unwrap();
                    done.0 += 1;
                    for (what, count) in &said.counts {
                        *done.1.entry(what.clone()).or_default() += count;
                    }
                    if let Some(failure) = &said.failure {
                        println!("seed {seed}: {failure}\n  repeat it with: {repeat} SEED={seed}");
                        done.2.push((seed, said));
                    }
                    if done.0.is_multiple_of(20) {
                        println!(
                            "{} of {seeds} seeds, {} failed, {:.0} s",
                            done.0,
                            done.2.len(),
                            began.elapsed().as_secs_f64()
                        );
                    }
                }
            });
        }
    });
    let (runs, counts, mut failed) = done.into_inner().unwrap();
    println!(
        "{runs} runs in {:.0} s, {} failed; in them:",
        began.elapsed().as_secs_f64(),
        failed.len()
    );
    for (what, count) in &counts {
        println!("{count:>9} {what}");
    }
    failed.sort_by_key(|(seed, _)| *seed);
    if let Some((seed, said)) = failed.first() {
        let seeds: Vec<String> = failed.iter().map(|(s, _)| s.to_string()).collect();
        println!("{}", said.output);
        panic!(
            "failed seeds: {}; the first one is repeated with: {repeat} SEED={seed}",
            seeds.join(" ")
        );
    }
    counts
}

/// What must have happened in [`ENOUGH_SEEDS`] runs, at least five times.
const EXERCISED: &[&str] = &[
    "changes of voters",
    "clock jumps",
    "commands that took effect",
    "disks lost",
    "failed syncs",
    "full disks",
    "leaders",
    "leaders cut off",
    "linearizable reads",
    "links held",
    "members removed",
    "nodes that left service",
    "one-way partitions",
    "partitions",
    "power losses",
    "power losses in a write",
    "power losses of all",
    "processes killed",
    "rejections",
    "repeated answers",
    "restarts",
    "slow disks",
    "slow links",
    "snapshots installed",
    "transfers of the lead",
    "writes refused",
    "writes unknown",
];
