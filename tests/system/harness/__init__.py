"""The library that all system tests and Python benchmarks share.

Import from the package: `from tests.system.harness import Node, wait_until`. Only `plugin.py`
imports pytest, so demos and benchmarks can use the rest with the standard library alone.

    programs    ROOT, PROGRAMS, ENVOY, and `run`, which runs a command to its end
    waiting     `wait_until` (a true value), `wait_until_equal`, and `Failure`
    http        `request` (any status), `fetch` (a success, or `Failure`), `fetch_json`
    ports       `free_port`
    process     `Process`: a program with a working directory and a log
    resources   Builders of Kuma's resources
    node        `Node`: one ikada-cp, with its REST API and ikadactl
    cluster     `Cluster`: nodes that have joined each other
    zones       `Zones`: a global, and zones that connect to it
    sidecar     `Sidecar`: an ikada-dp with its Envoy
    hub         A bridge for machines, and `HubSidecar`: a proxy on it with its own user
    machine     `Machine`: a network namespace on the hub, with a transparent proxy
    apps        Servers and a client on bare sockets, for tests that control each connection
    pprof       A reader of CPU and heap profiles
    kubernetes  `Kubernetes`: an API server with its controllers
    kubelet     `Kubelet`: a Kubernetes node that runs real Pods
    sandbox     Private network, mount and PID namespaces
    plugin      The pytest plugin that runs tests in sandboxes

Conventions:

- A suite is a folder of tests/system with an `__init__.py` and `test_*.py` files. Its helpers are
  modules beside them, imported as `from .mesh import Mesh`. They have types, and tests need none.
- A test's name states the behaviour, and it checks with plain `assert`.
- `@pytest.mark.short` marks what CI runs. A row of tests/runner/suites.py selects the tests.
- `pytest.mark.sandbox` runs tests in a forked process with its own namespaces. All ports are free
  there, no packet leaves, and every process is killed at the end. The tests of the module or class
  that has the marker share one sandbox, and with it their module's fixtures. With `each=True`, or
  on a function, each test has its own. With `renew_after_failure=True`, the tests after a failure
  get a new one. `--sandboxes=N` runs N sandboxes at a time.
- The fixtures `folder`, `node`, `cluster`, `zones`, `sidecar`, `kubernetes` and `kubelet` are in
  tests/system/conftest.py. They last for a module, or for a sandbox if that is shorter.
- A failure shows the end of the log of each `Process`, and keeps the folder.

Run tests from the repository's root: `.venv/bin/pytest tests/system/gateway -m short`.
"""

from .certificates import IS_CA, IS_NOT_CA, KeyPair, new_certificate
from .cluster import Cluster
from .http import Response, fetch, fetch_json, request
from .hub import HUB, HubSidecar
from .kubelet import Kubelet
from .kubernetes import Kubernetes
from .machine import Machine
from .node import Node
from .ports import free_port
from .process import Process, cpu_seconds, memory_bytes, paused
from .programs import ENVOY, PROGRAMS, ROOT, TARGET, attempt, ip, run
from .resources import (
    Json,
    allow_all,
    dataplane,
    inbound,
    mesh_gateway,
    mtls_mesh,
    resource,
    secret,
)
from .sandbox import enter_sandbox
from .server import Request, Server
from .sidecar import Sidecar
from .traffic import Traffic
from .waiting import TIMEOUT, Failure, wait_for_success, wait_until, wait_until_equal
from .zones import Zones

__all__ = [
    "ENVOY",
    "HUB",
    "IS_CA",
    "IS_NOT_CA",
    "PROGRAMS",
    "ROOT",
    "TARGET",
    "TIMEOUT",
    "Cluster",
    "Failure",
    "HubSidecar",
    "Json",
    "KeyPair",
    "Kubelet",
    "Kubernetes",
    "Machine",
    "Node",
    "Process",
    "Request",
    "Response",
    "Server",
    "Sidecar",
    "Traffic",
    "Zones",
    "allow_all",
    "attempt",
    "cpu_seconds",
    "dataplane",
    "enter_sandbox",
    "fetch",
    "fetch_json",
    "free_port",
    "inbound",
    "ip",
    "memory_bytes",
    "mesh_gateway",
    "mtls_mesh",
    "new_certificate",
    "paused",
    "request",
    "resource",
    "run",
    "secret",
    "wait_for_success",
    "wait_until",
    "wait_until_equal",
]
