"""The library that all system tests and Python benchmarks share.

Import from the package: `from tests.system.harness import Node, wait_until`. Only the two plugins
import pytest, so demos and benchmarks can use the rest with the standard library alone.
docs/contribute/testing.md explains how to write and run a test.

    programs      ROOT, PROGRAMS, ENVOY, and `run`, which runs a command to its end
    waiting       `wait_until` (a true value), `wait_until_equal`, `wait_for_success`, and `Failure`
    http          `request` (any status), `fetch` (a success, or `Failure`), `fetch_json`
    server        `Server`: an HTTP application or mock in the test's process
    traffic       `Traffic`: requests in the background
    ports         `free_port`
    process       `Process`: a program with a working directory and a log
    resources     Builders of Kuma's resources, and `installed_mesh`
    certificates  `new_certificate`
    node          `Node`: one ikada-cp, with its REST API and ikadactl
    cluster       `Cluster`: nodes that have joined each other
    zones         `Zones`: a global, and zones that connect to it
    sidecar       `Sidecar`: an ikada-dp with its Envoy
    hub           A bridge for machines, and `HubSidecar`: a proxy on it with its own user
    machine       `Machine`: a network namespace on the hub, with a transparent proxy
                  `GuardedMachine`: the same with the scope `mesh` and its guard
                  `WorkloadSidecar`: one of several proxies on such a machine
    members       `Member`: a process with a user and a cgroup, whose sockets the test uses
    cgroups       `Cgroups`: those of a machine without systemd
    dns           A DNS client
    systemd       `SystemdMachine`: a container that boots systemd, and can lose its power
    debian        The Debian systems that those machines start from
    packages      `build_packages`, and `UnpackedImage`: the container image in a chroot
    releases      `last_release_programs`: what the tests of upgrades start from
    apps          Servers and a client on bare sockets, for tests that control each connection
    pprof         A reader of CPU and heap profiles
    kubernetes    `Kubernetes`: an API server with its controllers
    kubelet       `Kubelet`: a Kubernetes node that runs real Pods
    vault         `Vault`, behind a relay that counts its calls
    moto          `Moto`, which stands in for AWS
    sandbox       Private network, mount and PID namespaces
    plugin        The pytest plugin that runs tests in sandboxes
    verdicts      The pytest plugin that fails tests that skip or never run
"""

from .certificates import IS_CA, IS_NOT_CA, KeyPair, new_certificate
from .cgroups import Cgroups
from .cluster import Cluster
from .http import Response, fetch, fetch_json, request
from .hub import HUB, HubSidecar
from .kubelet import Kubelet
from .kubernetes import Kubernetes
from .machine import GuardedMachine, Machine, WorkloadSidecar
from .members import Member
from .node import KUMA_DEFAULT_MESH, Node
from .ports import free_port
from .process import Process, cpu_seconds, memory_bytes, paused
from .programs import ENVOY, PROGRAMS, ROOT, TARGET, attempt, ip, run
from .resources import (
    Json,
    allow_all,
    dataplane,
    inbound,
    installed_mesh,
    kuma_mesh,
    mesh_gateway,
    plain_mesh,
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
    "KUMA_DEFAULT_MESH",
    "PROGRAMS",
    "ROOT",
    "TARGET",
    "TIMEOUT",
    "Cgroups",
    "Cluster",
    "Failure",
    "GuardedMachine",
    "HubSidecar",
    "Json",
    "KeyPair",
    "Kubelet",
    "Kubernetes",
    "Machine",
    "Member",
    "Node",
    "Process",
    "Request",
    "Response",
    "Server",
    "Sidecar",
    "Traffic",
    "WorkloadSidecar",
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
    "installed_mesh",
    "ip",
    "kuma_mesh",
    "memory_bytes",
    "mesh_gateway",
    "new_certificate",
    "paused",
    "plain_mesh",
    "request",
    "resource",
    "run",
    "secret",
    "wait_for_success",
    "wait_until",
    "wait_until_equal",
]
