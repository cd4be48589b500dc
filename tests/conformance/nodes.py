"""The control planes for the cases of the corpus.

In a cluster, each case begins at the next node, and each of its requests goes to the next node.
"""

import argparse
import collections
import hashlib
import itertools
import json
import os
import shutil
import tempfile
import threading
from pathlib import Path
from typing import Any

from tests.system.harness import Cluster, Json, ports, wait_until_equal
from tests.system.harness.cluster import RAFT_TIMING

from .shared import CompatibleNode

START_TIMEOUT = 90
VOTE_TIMEOUT = 90

# How many requests each node has answered, by its index.
answered: collections.Counter[int] = collections.Counter()
cases = itertools.count(1)
# For this thread's case, `api` is the one URL that it knows, and `turns` cycles through all nodes.
current = threading.local()


def setup_of(case: Json, bundle: str) -> tuple[object, ...]:
    """Returns a value that is equal for cases that can share a control plane."""
    return (
        hashlib.sha256(Path(bundle).read_bytes()).hexdigest(),
        case.get("mode"),
        case.get("zone"),
        json.dumps(case.get("env") or {}, sort_keys=True),
    )


class CorpusNode(CompatibleNode):
    """A node without controllers, in the mode and with the settings of a case."""

    def __init__(self, run: Any, program: str, scratch: str, name: str, case: Json) -> None:
        super().__init__(Path(tempfile.mkdtemp(dir=scratch)), name, Path(program))
        self.run = run
        self.command.append("--api-only")
        self.dp_server = f"https://127.0.0.1:{self.dp_port}"
        self.is_global = case.get("mode") == "global"
        # These have Kuma's prefix, so that the variables of the case replace them.
        if self.is_global:
            self.env["KUMA_MODE"] = "global"
            self.env["KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT"] = "0"
        else:
            self.env["KUMA_MODE"] = "zone"
            self.env["KUMA_MULTIZONE_ZONE_NAME"] = case.get("zone") or "default"
        if case.get("mode") == "zone-federated":
            # Nothing listens there, and a federated zone works without its global.
            self.env["KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS"] = "grpcs://127.0.0.1:1"
        self.env["RUST_BACKTRACE"] = "1"
        self.env |= case.get("env") or {}

    def wait_until_ready(self, timeout: float = START_TIMEOUT) -> None:
        """The servers answer 503 until the bundle is loaded."""
        servers = [self.api] if self.is_global else [self.api, self.dp_server]
        self.wait_while_running(
            lambda: all(self.run.http("GET", f"{server}/")[0] != 503 for server in servers),
            f"{self.name} is ready",
            timeout,
        )

    def count_voters(self) -> int:
        return sum(member["voter"] for member in self.get("/cluster/members")["items"])

    def release_ports(self) -> None:
        for port in (
            self.port,
            self.dp_port,
            self.diagnostics_port,
            self.mads_port,
            self.peer_port,
        ):
            ports.release(port)


class Launcher:
    """Keeps a control plane for as long as the next case can use it."""

    def __init__(self, run: Any, options: argparse.Namespace, scratch: str) -> None:
        self.run = run
        self.options = options
        self.scratch = scratch
        self.nodes: list[CorpusNode] = []
        self.setup: tuple[object, ...] | None = None

    def node_for(self, case: Json, bundle: str) -> CorpusNode:
        """Returns the node at which the case begins."""
        current.api = None
        setup = setup_of(case, bundle)
        if setup != self.setup or not self.nodes[0].is_running():
            self.stop()
            self.start(case, bundle)
            self.setup = setup
        return self.nodes[begin_case([node.api for node in self.nodes])]

    def start(self, case: Json, bundle: str) -> None:
        self.nodes = [
            CorpusNode(self.run, self.options.cp, self.scratch, f"cp-{number}", case)
            for number in range(self.options.nodes)
        ]
        first, *others = self.nodes
        if others:
            for node in self.nodes:
                node.set(**RAFT_TIMING)
        if bundle != os.devnull:
            first.command += ["--load", os.path.abspath(bundle)]
        first.start()
        if others:
            Cluster.join(first, *others)
            wait_until_equal(
                first.count_voters, len(self.nodes), "all vote", timeout=VOTE_TIMEOUT, interval=0.3
            )

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()
            node.release_ports()
            if not self.options.keep:
                shutil.rmtree(node.folder, ignore_errors=True)
        self.nodes = []
        self.setup = None


def begin_case(apis: list[str]) -> int:
    """Returns the index of the first node for this thread's next case."""
    first = next(cases) % len(apis)
    current.api = apis[first]
    current.turns = itertools.islice(itertools.cycle(enumerate(apis)), first, None)
    return first


def spread_requests(run: Any) -> None:
    """Sends the requests of run.py, which knows one URL, to all nodes in turn."""
    plain = run.http

    def http(method: str, url: str, *args: Any, **kwargs: Any) -> Any:
        known = getattr(current, "api", None)
        if not known or not url.startswith(known):
            return plain(method, url, *args, **kwargs)
        number, node = next(current.turns)
        status, body = plain(method, url.replace(known, node, 1), *args, **kwargs)
        answered[number] += 1
        return status, body.replace(node.removeprefix("http://"), known.removeprefix("http://"))

    run.http = http
