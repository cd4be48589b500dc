"""What every scenario uses: the machines, the manual's commands, and the counts for the report."""

import contextlib
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import manual
from load import Traffic, Writer
from machines import Machine, Network, at_once, expect
from manual import ROOT

INSTALL = "docs/start/install.md"
PRINTS_TOKEN = re.compile(r"ikada-cp init|ikadactl enroll")


@dataclass
class Phase:
    name: str
    seconds: float = 0
    commands: int = 0
    requests: int = 0
    failed: list[str] = field(default_factory=list)
    writes: int = 0

    def __str__(self) -> str:
        return f"{self.seconds:7.0f} {self.commands:8} {self.requests:8} {len(self.failed):6} {self.writes:6}  {self.name}"


HEADING = "seconds commands requests failed writes"


@dataclass
class Bed:
    network: Network
    # The directory of the programs that were built, and cargo's target directory.
    programs: Path
    target: Path
    phases: list[Phase] = field(default_factory=list)
    # The files and the sections of the manual that were run.
    covered: set[str] = field(default_factory=set)
    # The token that the last command printed. A reader would paste it in place of TOKEN.
    token: str = ""

    def cover(self, file: Path) -> None:
        self.covered.add(str(file.relative_to(ROOT)))

    @contextlib.contextmanager
    def phase(
        self, name: str, *calls: tuple[Machine, str], may_fail: bool = False
    ) -> Iterator[Phase]:
        """Runs a part of a scenario. Meanwhile each of `calls` is a machine that calls a target,
        and no request may fail.

        With `may_fail`, the phase destroys open connections, and its failed requests are only
        counted."""
        self.phases.append(phase := Phase(name))
        began = time.monotonic()
        clients = [Traffic(machine, target) for machine, target in calls]
        yield phase
        results = [result for client in clients for result in client.stop()]
        phase.requests += len(results)
        phase.failed += [result for result in results if result != "ok"]
        phase.seconds = time.monotonic() - began
        print(phase, flush=True)
        expect(
            may_fail or not phase.failed,
            f"{len(phase.failed)} requests failed:\n" + "\n".join(phase.failed[:10]),
        )

    @contextlib.contextmanager
    def writes(self, nodes: list[Machine], in_zone: bool = False) -> Iterator[Writer]:
        """Writes to a cluster meanwhile, which with `in_zone` has a global.

        Every write must succeed on some node, and be on all nodes at the end.
        """
        token = nodes[0].run(
            "ikadactl generate user-token --name writer --group mesh-system:admin --valid-for 2h"
        )
        writer = Writer(nodes, token, f"{nodes[0].name}-write-{len(self.phases)}", in_zone)
        try:
            yield writer
        finally:
            writer.stopping.set()
        writer.stop()
        writer.expect_none_lost(nodes)
        self.phases[-1].writes += len(writer.acknowledged)

    def type(self, machine: Machine, command: str) -> str:
        """Runs a command as an operator would, and counts it."""
        self.phases[-1].commands += 1
        output = machine.run(re.sub(r"\bTOKEN\b", self.token, command))
        if PRINTS_TOKEN.match(command) and ">" not in command:
            self.token = output.split()[-1]
        return output

    def follow(
        self,
        page: str,
        heading: str,
        instead: dict[str, list[Machine]] | None = None,
        together: bool = False,
    ) -> str:
        """Runs a section of the manual, and returns the last output.

        `instead` has the machines that stand for those of the manual. With `together`, the machines
        of a step do not wait for each other."""
        outputs = []

        def run(step: manual.Step, machine: Machine) -> None:
            outputs.extend([self.type(machine, command) for command in step.commands])

        for step in manual.steps(ROOT / page, heading):
            chosen = [
                machine
                for name in step.machines
                for machine in (instead.get(name, []) if instead else [self.network[name]])
            ]
            for group in [chosen] if together else [[machine] for machine in chosen]:
                at_once(partial(run, step), group)
        self.covered.add(f"{page}#{heading}")
        return outputs[-1]

    def download(self, machines: list[Machine], packages: str = "packages") -> None:
        """Stands for the download of the packages and of Envoy."""
        at_once(
            lambda machine: machine.run(
                f"rm -f ./*.deb; ln -sf /mnt/{packages}/*.deb /mnt/envoy ."
            ),
            machines,
        )

    def install(
        self, nodes: list[Machine], workloads: list[Machine], packages: str = "packages"
    ) -> None:
        self.download(nodes + workloads, packages)
        self.follow(
            INSTALL, "Install the packages", {"cp-1": nodes, "web-1": workloads}, together=True
        )

    def wait_until_healthy(self, nodes: list[Machine], voters: int = 3) -> None:
        nodes[0].wait_for(f"ikadactl cluster status --check | grep '{voters} of {voters} voters'")
        for node in nodes:
            node.wait_for("systemctl --quiet is-active ikada-cp")
