"""The fixtures, the options and the report of the systemd suite."""

import os
import re
import signal
from collections.abc import Generator, Iterator

import pytest

from tests.system.harness import (
    Failure,
)
from tests.system.harness.plugin import HAS_FAILED
from tests.system.harness.systemd import (
    Network,
)

from .mesh import Mesh, start_mesh
from .scenarios import SCENARIOS
from .site import Counts, Site
from .workspace import HERE, Workspace

WORKSPACE = pytest.StashKey[Workspace]()
# The machines of this sandbox, until a failure has been reported with their journals.
NETWORK = pytest.StashKey[Network]()
PROBLEM = re.compile(r"WARN|ERROR|critical|panicked|Failed with result")
# With the default heartbeat, an idle cluster of debug programs uses a third of a core, and on a
# busy host it elects no leader.
RELAXED_RAFT = (
    "IKADA_RAFT_PROFILE=custom IKADA_RAFT_HEARTBEAT=500ms IKADA_RAFT_ELECTION_MIN=3s "
    "IKADA_RAFT_ELECTION_MAX=4s IKADA_RAFT_PROPOSAL_DEADLINE=30s"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("systemd")
    group.addoption("--slow-host", action="store_true", help="give the nodes longer Raft timeouts")
    group.addoption("--keep-machines", action="store_true", help="pause at the first failure")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Prepares the selected scenarios before their sandboxes start."""
    files = {item.path.name for item in session.items if item.path.parent == HERE}
    selected = {scenario for file, scenario in SCENARIOS.items() if file in files}
    if not selected or session.testsfailed or session.config.option.collectonly:
        return
    if os.geteuid():
        raise pytest.UsageError("The machines of the systemd suite need root.")
    os.umask(0o022)
    prepared = Workspace()
    session.config.stash[WORKSPACE] = prepared
    session.config.add_cleanup(prepared.close)
    try:
        prepared.prepare(selected)
    except Failure as failure:
        pytest.exit(str(failure), pytest.ExitCode.TESTS_FAILED)


@pytest.fixture(scope="module")
def workspace(pytestconfig: pytest.Config) -> Workspace:
    return pytestconfig.stash[WORKSPACE]


@pytest.fixture(scope="module")
def site(workspace: Workspace, request: pytest.FixtureRequest) -> Iterator[Site]:
    """A network without machines. At the end, the scenario must have run all that it claims."""
    scenario = SCENARIOS[request.path.name]
    assert scenario.image
    network = Network(
        home=workspace.home / request.path.stem,
        image=workspace.images[scenario.image],
        files=workspace.files,
        cgroup=workspace.cgroup / request.path.stem,
        variables=RELAXED_RAFT if request.config.getoption("slow_host") else "",
    )
    request.config.stash[NETWORK] = network
    created = Site(network)
    yield created
    network.close()
    if not request.config.stash[HAS_FAILED]:
        assert scenario.claimed() <= created.covered


@pytest.fixture(scope="module")
def mesh(site: Site) -> Mesh:
    """The running mesh of the Install page."""
    return start_mesh(site)


@pytest.fixture(autouse=True)
def record_counts(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "site" in request.fixturenames:
        used: Site = request.node.funcargs["site"]
        if used.counts != Counts():
            request.node.user_properties.append(("counts", str(used.counts)))
        used.counts = Counts()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the last problems of each journal to the first failure of a scenario."""
    report = yield
    network = item.config.stash.get(NETWORK, None)
    if report.failed and network:
        del item.config.stash[NETWORK]
        for journal in network.save_journals():
            problems = list(filter(PROBLEM.search, journal.read_text().splitlines()))
            report.sections.append((str(journal), "\n".join(problems[-5:])))
        if item.config.getoption("keep_machines"):
            print(f"\n{report.longreprtext}\nThe machines keep running until you press ^C.")
            print(f"Look at them with {network.enter} MACHINE 'COMMAND'.", flush=True)
            signal.pause()
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    rows = [
        f"{counts}  {report.head_line}"
        for report in terminalreporter.getreports("")
        for name, counts in getattr(report, "user_properties", ())
        if name == "counts"
    ]
    if rows:
        terminalreporter.write_line("\n".join([Counts.HEADING, *rows]))
