"""The deliberate breaks that the simulation of the replicated store must catch.

make sim-mutants ARGS="[--seeds N] [MUTANT ...]"
"""

import sys

from tests.runner.mutants import MutatedSimulation, main

# name: (what is broken, file, text, its replacement)
MUTANTS = {
    "fsync": (
        "the log is acknowledged without a sync",
        "crates/io/store/src/log/file.rs",
        "let done = file.sync_data();",
        "let done: std::io::Result<()> = Ok(drop(file));",
    ),
    "vote": (
        "a vote is kept in memory and never written",
        "crates/components/raft/src/log/writer.rs",
        "Job::Vote(hard, _) => self.retried(|| log.save_hard_state(*hard)).await,",
        "Job::Vote(..) => Ok(()),",
    ),
    "idempotency": (
        "an idempotency key that was used before is not looked for",
        "crates/domain/world/src/apply.rs",
        "if let Some(known) = self.outcomes.get(&command.id) {",
        "if let Some(known) = self.outcomes.get(&[0; 16]) {",
    ),
}

SIMULATION = MutatedSimulation(
    package="ikada-raft",
    test="many",
    optimized=("openraft", "turmoil", "ikada-raft", "ikada-store"),
    variables={"IKADA_SIM_SEEDS": "{seeds}", "IKADA_SIM_FAILURES": "1"},
    mutants=MUTANTS,
    default_seeds=300,
)

if __name__ == "__main__":
    sys.exit(main(SIMULATION))
