"""The machines of one scenario, with an operator who follows the manual."""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.system.harness import (
    ROOT,
)
from tests.system.harness.systemd import (
    Network,
    SystemdMachine,
    in_parallel,
)

from . import manual
from .load import Client, Writer

ADOPT = "docs/start/adopt.md"
BACKUP = "docs/operate/backup.md"
INSTALL = "docs/start/install.md"
REHEARSE = "docs/operate/rehearse.md"
TRANSPARENT_PROXY = "docs/mesh/transparent-proxy.md"
TUNING = "docs/operate/tuning.md"
TWO_ZONES = "docs/start/two-zones.md"
UPGRADE = "docs/operate/upgrade.md"
PRINTS_TOKEN = re.compile(r"ikada-cp init|ikadactl enroll")


def whole_machine_flag(machine: SystemdMachine) -> str:
    """The last release lacks this flag of `join`, and has no other kind of workload."""
    flag = "--whole-machine"
    return flag if flag in machine.run("ikada-dp join --help") else ""


@dataclass
class Counts:
    """What one test has done, for the report."""

    HEADING = "commands requests failed writes"

    commands: int = 0
    requests: int = 0
    failed: int = 0
    writes: int = 0

    def __str__(self) -> str:
        return f"{self.commands:8} {self.requests:8} {self.failed:6} {self.writes:6}"


@dataclass
class Site:
    network: Network
    counts: Counts = field(default_factory=Counts)
    # The files and the sections of the manual that were run.
    covered: set[str] = field(default_factory=set)
    # The token that the last command printed. A reader would paste it in place of TOKEN.
    token: str = ""
    # Every writer so far, oldest first.
    writers: list[Writer] = field(default_factory=list)

    def cover(self, file: Path) -> None:
        self.covered.add(str(file.relative_to(ROOT)))

    @contextlib.contextmanager
    def traffic(
        self, machine: SystemdMachine, *targets: str, may_fail: bool = False
    ) -> Iterator[None]:
        """Makes a machine call each target meanwhile. No request may fail.

        With `may_fail`, the test destroys open connections, and failed requests are only counted.
        """
        clients = [Client(machine, target) for target in targets]
        yield
        for client in clients:
            client.stop()
        self.check_requests(clients, may_fail)

    def check_requests(self, clients: list[Client], may_fail: bool = False) -> None:
        """Counts the requests that the clients have made since the last check."""
        failed = []
        for client in clients:
            results = client.new_results()
            call = f"{client.machine.name} to {client.target}"
            failed += [f"{call}: {result}" for result in results if result != "ok"]
            self.counts.requests += len(results)
        self.counts.failed += len(failed)
        assert may_fail or not failed, f"{len(failed)} requests failed:\n" + "\n".join(failed[:10])

    @contextlib.contextmanager
    def writes(self, nodes: list[SystemdMachine], in_zone: bool = False) -> Iterator[Writer]:
        """Writes to a cluster meanwhile, which with `in_zone` has a global.

        Every write must succeed on some node, and be on all nodes at the end.
        """
        token = nodes[0].run(
            "ikadactl generate user-token --name writer --group mesh-system:admin --valid-for 2h"
        )
        writer = Writer(nodes, token, f"{nodes[0].name}-write-{len(self.writers)}", in_zone)
        self.writers.append(writer)
        try:
            yield writer
        finally:
            writer.stopping.set()
        writer.join()
        assert not writer.failed
        assert writer.acknowledged
        for node in nodes:
            assert not writer.missing_on(node), f"{node.name} has lost acknowledged writes"
        self.counts.writes += len(writer.acknowledged)

    def command(self, machine: SystemdMachine, command: str) -> str:
        """Runs a command as an operator would, and counts it."""
        self.counts.commands += 1
        output = machine.run(re.sub(r"\bTOKEN\b", self.token, command))
        if PRINTS_TOKEN.match(command) and ">" not in command:
            self.token = output.split()[-1]
        return output

    def run_steps(self, machine: SystemdMachine, *steps: manual.Step) -> list[str]:
        return [self.command(machine, command) for step in steps for command in step.commands]

    def follow(
        self,
        page: str,
        heading: str,
        instead: dict[str, list[SystemdMachine]] | None = None,
        together: bool = False,
        for_clients: bool = False,
    ) -> str:
        """Runs a section of the manual, and returns the last output.

        `instead` has the machines that stand for those of the manual. With `together`, the machines
        of a step do not wait for each other. With `for_clients`, a sidecar serves its whole
        machine, because the tests' clients run outside the application's unit."""
        outputs = []

        def run_step(step: manual.Step, machine: SystemdMachine) -> None:
            for command in step.commands:
                is_widened = for_clients and "--transparent-proxy" in command
                flag = f" {whole_machine_flag(machine)}" if is_widened else ""
                outputs.append(self.command(machine, command + flag))

        for step in manual.steps(ROOT / page, heading):
            chosen = [
                machine
                for name in step.machines
                for machine in (instead.get(name, []) if instead else [self.network[name]])
            ]
            for group in [chosen] if together else [[machine] for machine in chosen]:
                in_parallel(partial(run_step, step), group)
        self.covered.add(f"{page}#{heading}")
        return outputs[-1]

    def download(self, machines: list[SystemdMachine], packages: str = "packages") -> None:
        """Stands for the download of the packages."""
        command = f"rm -f ./*.deb; ln -sf /mnt/{packages}/*.deb ."
        in_parallel(lambda machine: machine.run(command), machines)

    def install_page(self, packages: str) -> str:
        """The last release is installed as its own manual says."""
        if packages == "released":
            return str(self.network.files / "released/install.md")
        return INSTALL

    def install(
        self,
        nodes: list[SystemdMachine],
        workloads: list[SystemdMachine],
        packages: str = "packages",
    ) -> None:
        self.download(nodes + workloads, packages)
        page = self.install_page(packages)
        self.follow(
            page, "Install the packages", {"cp-1": nodes, "web-1": workloads}, together=True
        )
