"""Measures how long `ikadactl top` takes for a service with many proxies, and how many it covers.

ikada-loadgen connects the proxies. They have no Envoy, so this process answers for their admin
ports, with mutual TLS and a small page of statistics. Each proxy has its own `kuma.io/service`, so
that it connects quickly, and one MeshService selects them all.
"""

import argparse
import asyncio
import base64
import json
import os
import ssl
import threading
import time
from pathlib import Path

from tests.system.harness import (
    IS_NOT_CA,
    Failure,
    Json,
    KeyPair,
    Node,
    cpu_seconds,
    enter_sandbox,
    ip,
    new_certificate,
    resource,
)

from .load_generator import LoadGenerator

ADMIN_PORT = 9901
SERVICE = "all"
CALLS_PER_SECOND = 10
COUNTERS = ("rq_completed", "cx_rx_bytes_total", "cx_tx_bytes_total")
QUANTILES = " ".join(f"P{p}(2,2)" for p in (0, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 100))


def statistics(inbound_port: int) -> str:
    calls = int(time.monotonic() * CALLS_PER_SECOND)
    lines = ["server.live: 1", f"server.uptime: {int(time.monotonic())}"]
    for cluster in (f"localhost_{inbound_port}", "svc-0", "svc-1"):
        lines += [f"cluster.{cluster}.upstream_{counter}: {calls}" for counter in COUNTERS]
        lines.append(f"cluster.{cluster}.upstream_rq_time: {QUANTILES}")
    return "\n".join(lines) + "\n"


def tls_context(node: Node, addresses: list[str]) -> ssl.SSLContext:
    """One certificate serves all addresses. It names no proxy, so the node also asks for that."""
    bundle = node.folder / "admin-ca.pem"
    bundle.write_bytes(base64.b64decode(node.get("/global-secrets/envoy-admin-ca")["data"]))
    names = "subjectAltName=" + ",".join(f"IP:{address}" for address in addresses)
    pair = new_certificate(node.folder, "admin", IS_NOT_CA, names, issuer=KeyPair(bundle, bundle))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    context.load_verify_locations(bundle)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def serve_admin_ports(node: Node) -> None:
    proxies: dict[str, Json] = {}
    path = "/meshes/default/dataplanes?size=1000&offset="
    while items := node.get(f"{path}{len(proxies)}")["items"]:
        proxies |= {item["networking"]["address"]: item for item in items}

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        proxy = proxies[writer.get_extra_info("sockname")[0]]
        inbound = proxy["networking"]["inbound"][0]
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                body = statistics(inbound.get("servicePort", inbound["port"]))
                if b"/server_info" in head:
                    body = json.dumps({"node": {"id": f"default.{proxy['name']}"}})
                headers = f"server: envoy\r\ncontent-length: {len(body)}"
                writer.write(f"HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}".encode())
        except OSError, asyncio.IncompleteReadError:
            writer.close()

    loop = asyncio.new_event_loop()
    context = tls_context(node, list(proxies))
    loop.run_until_complete(asyncio.start_server(answer, "0.0.0.0", ADMIN_PORT, ssl=context))
    threading.Thread(target=loop.run_forever, daemon=True).start()


def start(folder: Path, instances: int) -> Node:
    ip("route add local 10.0.0.0/8 dev lo")
    node = Node(folder, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
    node.use_memory_disk()
    node.start()
    scenario = {
        "name": "top",
        "services": instances,
        "instances": 1,
        "proxiesPerConnection": 20,
        "reach": {"services": 1},
        "mesh": {"mtls": False},
    }
    generator = LoadGenerator([node], scenario)
    generator.launch()
    generator.step("connect")
    # The node records its connections in batches.
    generator.ask({"idle": "5s"})
    selector = {"dataplaneTags": {"kuma.io/protocol": "http"}}
    node.apply(resource("MeshService", SERVICE, {"selector": selector, "ports": [{"port": 80}]}))
    serve_admin_ports(node)
    return node


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--instances", type=int, default=1000, help="the proxies of the service [%(default)s]"
    )
    parser.add_argument("--runs", type=int, default=8, help="the runs in a row [%(default)s]")
    options = parser.parse_args()
    node = start(enter_sandbox(), options.instances)
    print(f"The service has {options.instances} proxies.")
    print("| Run | Seconds | Proxies with rates | CPU seconds of the node | Load |")
    print("|---" * 5 + "|")
    for number in range(1, options.runs + 1):
        cpu = cpu_seconds(node.pid)
        started = time.monotonic()
        top = json.loads(node.ctl("top", SERVICE, "-o", "json"))
        took = time.monotonic() - started
        if not top["services"]:
            raise Failure(f"top has seen no call: {top['silent'][:1]}")
        coverage = top["zones"][0]["coverage"]
        print(
            f"| {number} | {took:.2f} | {coverage['read']} of {coverage['proxies']} "
            f"| {cpu_seconds(node.pid) - cpu:.2f} "
            f"| {os.getloadavg()[0]:.1f} |"
        )


if __name__ == "__main__":
    main()
