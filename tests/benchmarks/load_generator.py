"""ikada-loadgen, which simulates proxies and takes one step at a time."""

import json
import math
import resource
from collections.abc import Sequence
from pathlib import Path

from tests.system.harness import PROGRAMS, Failure, Json, Node, Process


def proxies_per_connection(proxies: int) -> int:
    """Returns the fewest with which the generator and the nodes stay below the open-file limit."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return math.ceil(proxies / (0.9 * files))


class LoadGenerator(Process):
    uses_pipes = True

    def __init__(
        self, nodes: Sequence[Node], scenario: Json, program: Path = PROGRAMS / "ikada-loadgen"
    ) -> None:
        addresses = ",".join(f"127.0.0.1:{node.dp_port}" for node in nodes)
        # The churn of the installed mesh must go on when the first node, which leads, is killed.
        api = nodes[-1 if "installed" in scenario else 0].api
        flags = ["--stdin", "--skip-verify", "--api", api, "--cp-address", addresses]
        super().__init__(nodes[0].folder, "loadgen", program, "run", "scenario.yaml", *flags)
        # A backtrace for each of thousands of failed connections would make it miss its pings.
        self.env["RUST_LIB_BACKTRACE"] = "0"
        (self.home / "scenario.yaml").write_text(json.dumps(scenario))
        # Its latest notes, which count lost streams and late endpoints since its start.
        self.notes: list[str] = []

    def step(self, name: str, **fields: object) -> Json:
        """Runs a step, and returns its report."""
        return self.ask({name: fields})

    def status(self) -> Json:
        """Returns the counters, once the mesh is set up."""
        return self.ask({"idle": "1ms"})

    def ask(self, step: Json) -> Json:
        assert self.child and self.child.stdin and self.child.stdout
        self.child.stdin.write(json.dumps(step).encode() + b"\n")
        self.child.stdin.flush()
        line = self.child.stdout.readline()
        if not line:
            raise Failure(f"the load generator has exited: {self.last_lines(3)}")
        report: Json = json.loads(line)
        self.notes = report.get("notes", [])
        if "failed" in report:
            raise Failure(report["failed"])
        if missed := report.get("propagation", {}).get("missed"):
            raise Failure(f"{missed} ACKs are missing")
        return report
