"""The printed steps of `ikadactl convert`, and their undos, under traffic."""

import functools
import json
import os
import socket
from pathlib import Path

import pytest

from tests.system.harness import Json, Node, apps, wait_until

from .load import DENIED, Flow, Load, Tap, received
from .mesh import INGRESS_PORTS, PORTS, Mesh, Step, parse_steps

REQUESTS = int(os.environ.get("IKADA_CONVERSION_REQUESTS", "100000"))
LEGACY = ["traffic-routes", "traffic-permissions", "circuit-breakers"]
NEWER = ["meshtrafficpermissions", "meshtimeouts", "meshhttproutes", "meshcircuitbreakers"]
METADATA = ["creationTime", "modificationTime", "labels"]
OLD_FORMS = ["mtls", "MeshSubset", '"from"', '"tags"', "sources", "proxyTypes", "//default/"]


def written(node: Node) -> list[Json]:
    """Returns the Mesh and its policies, without what a control plane adds."""
    found = [node.get("/meshes/default")]
    for kind in [*LEGACY, *NEWER, "meshidentities"]:
        found += node.get(f"/meshes/default/{kind}")["items"]
    return [{key: one[key] for key in one if key not in METADATA} for one in found]


def works(flow: Flow) -> bool:
    flow.use_connection(0)
    ends = set(flow.ends)
    flow.ends.clear()
    return ends == flow.expected


def follow(mesh: Mesh, steps: list[Step], line: str, requests: int, tap: Tap) -> None:
    """Follows steps under traffic. Each has its share of the requests before the next begins."""
    with Load(mesh.flows(), pause=min(400 / requests, 0.05)) as load:
        for done, step in enumerate(steps, 1):
            mesh.follow(step, line)
            share = requests * done / len(steps)
            wait_until(functools.partial(load.has_result, share), f"{share} requests are answered")
            print(f"{line} {step.title}: {load.answered()} requests so far")
            assert not load.surprises(), f"{line} {step.title}"
            assert tap.plain_packets() == 0, f"{line} {step.title}"
    for flow in load.flows:
        print(f"{flow.path}: {dict(flow.ends)}")
        assert set(flow.ends) == flow.expected
        assert bool(received[flow.path]) != (DENIED in flow.expected)
    assert all(works(flow) for flow in mesh.flows())


def convert_and_undo(folder: Path, mesh: Mesh, requests: int) -> None:
    tap = Tap(*PORTS.values(), *INGRESS_PORTS.values())
    wait_until(lambda: all(works(flow) for flow in mesh.flows()), "the mesh works")
    before = written(mesh.home)
    printed = mesh.home.ctl("convert", "--steps", folder / "steps")
    print(printed)
    steps = parse_steps(printed)

    follow(mesh, steps, "Run", requests, tap)
    converted = json.dumps(written(mesh.home))
    assert not [form for form in OLD_FORMS if form in converted]
    assert "needs no step" in mesh.home.ctl("convert", "--steps", folder / "again")

    # Under the meanings of Kuma 3.0, a proxy with two services can still connect.
    stored = mesh.home.get("/meshes/default")
    with Load(mesh.flows(), pause=0.05) as load:
        mesh.home.apply_and_wait(stored | {"labels": {"ikada.io/semantics": "v3"}})
        mesh.proxies["web-v2"].reload()
        mesh.home.apply_and_wait(
            mesh.home.get("/meshes/default") | {"labels": {"ikada.io/semantics": "v2"}}
        )
    assert not load.surprises()

    follow(mesh, steps[::-1], "Undo", requests // 5, tap)
    assert written(mesh.home) == before

    # The tap has seen the traffic, and it does see a request in plain text.
    print(f"{tap.encrypted_packets()} packets had TLS data, and {tap.plain_packets()} a request")
    assert tap.encrypted_packets() > requests / 2
    assert tap.plain_packets() == 0
    address = mesh.proxies["web-v1"].dataplane["networking"]["address"]
    with socket.create_connection((address, PORTS["web"])) as stream:
        apps.send(stream)
        wait_until(tap.plain_packets, "the tap counts the request")


@pytest.mark.sandbox(each=True)
def test_two_zones(folder: Path, hub: None) -> None:
    convert_and_undo(folder, Mesh(folder, has_zones=True), REQUESTS)


@pytest.mark.sandbox(each=True)
def test_a_zone_without_a_global(folder: Path, hub: None) -> None:
    convert_and_undo(folder, Mesh(folder, has_zones=False), REQUESTS // 20)
