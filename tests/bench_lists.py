"""Measures the requests behind the GUI's lists, on one node with 10,000 connected proxies of 1,000 services.

It starts a control plane and the load generator, and prints the time of each page's requests. The exit code is 1 if a page takes over a second.
With --api it only measures a running control plane.
"""

import argparse
import contextlib
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ports import free_port

MESH = "/meshes/default"
LIMIT_MS = 1000
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def read(url: str) -> bytes:
    with OPENER.open(url, timeout=120) as response:
        return bytes(response.read())


def get(url: str) -> Any:
    return json.loads(read(url))


def wait_until(what: str, condition: Callable[[], bool], process: "subprocess.Popen[bytes]") -> None:
    print(f"Waiting until {what}.", file=sys.stderr)
    deadline = time.monotonic() + 900
    while time.monotonic() < deadline and process.poll() is None:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(2)
    raise SystemExit(f"Gave up waiting until {what}.")


@contextlib.contextmanager
def running(command: list[str | Path], log: Path) -> Iterator["subprocess.Popen[bytes]"]:
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process
        except SystemExit:
            print(log.read_text()[-2000:], file=sys.stderr)
            raise
        finally:
            process.kill()


@contextlib.contextmanager
def large_mesh(programs: Path, folder: Path, services: int, instances: int) -> Iterator[str]:
    """Runs a node whose proxies are all connected, and gives the URL of its API."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    api_port, dp_port = free_port(), free_port()
    api = f"http://127.0.0.1:{api_port}"
    settings = {
        "apiServer": {"http": {"interface": "127.0.0.1", "port": api_port}, "https": {"enabled": False}},
        "dpServer": {"port": dp_port},
        "diagnostics": {"serverPort": free_port()},
        "monitoringAssignmentServer": {"enabled": False},
        "raft": {"dataDir": str(folder / "data"), "newCluster": not (folder / "data").exists(), "listen": f"127.0.0.1:{free_port()}"},
    }
    scenario = {
        "name": "lists",
        "services": services,
        "instances": instances,
        "reach": {"services": 5},
        "mesh": {"meshServices": "Everywhere"},
        "steps": [{"connect": {"timeout": "15m"}}, {"idle": "1h"}],
    }
    (folder / "cp.yaml").write_text(json.dumps(settings))
    (folder / "scenario.yaml").write_text(json.dumps(scenario))
    node: list[str | Path] = [programs / "ikada-cp", "run", "--config-file", folder / "cp.yaml"]
    load: list[str | Path] = [programs / "ikada-loadgen", "run", folder / "scenario.yaml", "--skip-verify"]
    load += ["--api", api, "--cp-address", f"127.0.0.1:{dp_port}"]

    def is_complete() -> bool:
        online = get(f"{api}{MESH}/dataplanes/_overview?size=1&status=online")["total"]
        return bool(online >= services * instances and get(f"{api}{MESH}/meshservices?size=1")["total"] >= services)

    with running(node, folder / "cp.log") as control_plane:
        wait_until("the control plane is ready", lambda: bool(get(api + MESH)), control_plane)
        with running(load, folder / "loadgen.log") as generator:
            wait_until(f"{services * instances} proxies are online", is_complete, generator)
            yield api
            # The node stops first, so its data folder still has the proxies.
            control_plane.kill()


def pages(api: str) -> dict[str, list[str]]:
    """The requests of each page whose cost can grow with the mesh."""
    proxies = f"{MESH}/dataplanes/_overview?size=50"
    first = get(api + proxies)
    proxy, service = first["items"][0]["name"], get(f"{api}{MESH}/meshservices?size=1")["items"][0]["name"]
    port = get(f"{api}{MESH}/dataplanes/{proxy}/_ports")["ports"][-1]["name"]
    return {
        "Proxies": [proxies],
        "Proxies, last page": [f"{proxies}&offset={max(0, first['total'] - 50)}"],
        "Proxies by name": [f"{proxies}&name=77"],
        "Proxies by status": [f"{proxies}&status=offline"],
        "Proxies with an error": [f"{proxies}&status=failing"],
        "MeshServices": [f"{MESH}/meshservices?size=50", "/mesh-insights/default"],
        "Services by tag": [f"{MESH}/service-insights?size=50&type=internal", "/mesh-insights/default"],
        "One service": [f"{MESH}/meshservices/{service}", f"{proxies}&meshService={service}"],
        "Meshes": ["/meshes?size=50", "/mesh-insights?size=50"],
        "Overview counts": ["/global-insight"],
        "One proxy": [f"{MESH}/dataplanes/{proxy}/_overview", f"{MESH}/dataplanes/{proxy}/_ports"],
        "One outbound": [f"{MESH}/dataplanes/{proxy}/_effective?port={port}"],
    }


def measure(api: str, runs: int) -> bool:
    """Prints a table, and returns whether every page stayed within the limit. The requests of a page are sent one after the other."""
    print("| Page | Median | Slowest | Size |\n|---|---|---|---|")
    slowest = 0.0
    for page, paths in pages(api).items():
        times, size = [], 0
        for _ in range(runs):
            start = time.perf_counter()
            size = sum(len(read(api + path)) for path in paths)
            times.append(1000 * (time.perf_counter() - start))
        slowest = max(slowest, *times)
        print(f"| {page} | {statistics.median(times):.0f} ms | {max(times):.0f} ms | {size / 1024:.0f} KiB |", flush=True)
    return slowest <= LIMIT_MS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=Path, default=os.environ.get("IKADA_BIN_DIR", "target/release"), help="the folder with the programs")
    parser.add_argument("--api", help="the URL of a running control plane that has MeshServices in the mesh default")
    parser.add_argument("--keep", type=Path, help="a folder for the node's data and settings, which stays")
    parser.add_argument("--services", type=int, default=1000)
    parser.add_argument("--instances", type=int, default=10, help="the proxies of each service")
    parser.add_argument("--runs", type=int, default=9, help="how often each page is requested")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        api = options.api
        if not api:
            folder = (options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
            folder.mkdir(parents=True, exist_ok=True)
            api = stack.enter_context(large_mesh(options.programs.resolve(), folder, options.services, options.instances))
        return 0 if measure(api, options.runs) else 1


if __name__ == "__main__":
    sys.exit(main())
