"""The deliberate breaks that the simulation of the relay must catch.

make relay-mutants ARGS="[--seeds N] [MUTANT ...]"
"""

import sys

from tests.runner.mutants import MutatedSimulation, main

# name: (what is broken, file, text, its replacement)
MUTANTS = {
    "disk": (
        "a save that has failed confirms a denial",
        "crates/core/relay/src/confirm.rs",
        "saves.has_secured(it)",
        "saves.has_secured(it) || saves.has_finished(it)",
    ),
    "old-envoy": (
        "the ACK does not wait for the old Envoy of a reload",
        "crates/core/relay/src/confirm.rs",
        "old.stage.has_followed()",
        "old.stage.has_followed() || saves.has_finished(SaveNumber::default())",
    ),
    "claim": (
        "a new stream claims an inbound whose permissions are not confirmed",
        "crates/core/relay/src/listeners/stage.rs",
        "entry.sent.is_some() || entry.unconfirmed.is_some() {",
        "entry.sent.is_some() {",
    ),
    "failed-reload": (
        "a failed reload forgets the permissions that the old Envoy has followed",
        "crates/core/relay/src/machine/queries.rs",
        "saved.restrict(&followed);",
        "",
    ),
    "draining": (
        "a draining filter chain gets no later permissions",
        "crates/core/relay/src/listeners/following.rs",
        "for draining in &entry.draining {",
        "for draining in entry.draining.iter().take(0) {",
    ),
}

SIMULATION = MutatedSimulation(
    package="ikada-relay",
    test="an_acknowledged_denial_holds",
    optimized=("ikada-relay", "ikada-listeners"),
    variables={"IKADA_SEEDS": "{seeds}"},
    mutants=MUTANTS,
    default_seeds=2000,
)

if __name__ == "__main__":
    sys.exit(main(SIMULATION))
