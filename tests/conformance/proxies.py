"""Runs cases with connected proxies: a real control plane and real Envoys, each in a network
namespace of its own, without a way out.

A case passes when `_config` is what the corpus expects and every Envoy has accepted that over ADS.
The suite `envoy-accepts` is made of other suites: their valid policies, their Dataplanes and their
patched resources are given to Envoy too. Envoy may refuse only what it refuses in the corpus's
expected output as well; such a case passes with a remark.
"""

import argparse
import contextlib
import fnmatch
import functools
import json
import os
import pathlib
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, TextIO

from tests.system.harness import (
    Failure,
    Json,
    fetch,
    ip,
    request,
    wait_until,
)

from . import exceptions
from .shared import CompatibleNode

SUITES = ["envoyconfig-builtingateway", "envoyconfig-sidecars", "envoyconfig-zoneproxies"]
ACCEPTS = "envoy-accepts"
UNSHARE = [
    "unshare",
    *(["--map-root-user"] if os.geteuid() else []),
    "--net",
    "--pid",
    "--kill-child",
    "--mount-proc",
]
WAIT_LIMIT = 60
# This address exists only inside the namespaces.
CONTROL_PLANE = "192.0.2.1"
FEATURES = ["tcp-accesslog-via-named-pipe", "otel-via-kuma-dp", "strict-inbound-ports"]
SETTINGS = {
    "MULTIZONE_ZONE_NAME": "kuma-3",
    "XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL": "1s",
    "MESH_SERVICE_LABEL_PROPAGATION_ENABLED": "true",
    "DP_SERVER_HDS_ENABLED": "false",
    "XDS_SERVER_NACK_BACKOFF": "100ms",
}
# The case of zone proxies that Kuma's own test runs first.
RECORDED_FIRST = "envoyconfig-zoneproxies/meshfaultinjection.sni"
REFUSED = "Envoy refuses the expected output too"
# The configurations name files in /tmp and addresses of other machines.
MACHINE = """set -e
echo
read _
mount -t tmpfs own /tmp
cd /tmp
ip link set lo up
ip link set eth0 up
ip address add $1 peer $2 dev eth0
for v in 4 6; do echo 1 > /proc/sys/net/ipv$v/ip_nonlocal_bind || true; done
shift 2
exec "$@"
"""
# What the valid policies of the corpus are turned towards, beside the two proxies of the sidecars'
# suite.
SERVER = {"kind": "MeshService", "name": "test-server"}
ROUTE = {
    "matches": [{"path": {"type": "PathPrefix", "value": "/api"}}],
    "default": {"backendRefs": [SERVER | {"port": 80}]},
}
TARGETS = {
    "MeshHTTPRoute": {"to": [{"targetRef": SERVER, "rules": [ROUTE]}]},
    "MeshExternalService": {
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "192.0.2.250", "port": 80}],
    },
    "MeshMultiZoneService": {
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "test-server"}}},
        "ports": [{"port": 80, "appProtocol": "http"}, {"port": 81, "appProtocol": "grpc"}],
    },
    "MeshOpenTelemetryBackend": {"endpoint": {"address": "192.0.2.252", "port": 4317}},
}
# A name is looked for in the zone of the policy, and a MeshMultiZoneService is of none.
LABELS = {"role": "target"}
EGRESS = {
    "type": "ZoneEgress",
    "name": "egress",
    "networking": {"address": "192.0.2.251", "port": 10002},
}


def derived(case: Json) -> list[Json]:
    """Returns the case of `envoy-accepts` that is made of this one, if any."""
    is_policy = (
        fnmatch.fnmatch(case["id"], "validation-policies/*.valid.*") and case["drivable"] == "rest"
    )
    if is_policy:
        spec = json.loads(pathlib.Path(case["_dir"], "request.json").read_text()).get("spec") or {}
        is_policy = {"to", "from", "rules", "default"} & set(spec)
    if is_policy or case.get("function") in ("xds-part", "apply-modifications"):
        return [dict(case, suite=ACCEPTS, id=f"{ACCEPTS}/{case['id']}")]
    return []


def group_of(case: Json) -> str | None:
    """Names the group that shares a control plane. A case without proxies has none."""
    if case["suite"] == ACCEPTS:
        return str(case.get("function", case["kind"]))
    return case["suite"] if case["suite"] in SUITES else None


def obstacle(envoy: str | pathlib.Path) -> str | None:
    if not os.access(envoy, os.X_OK):
        return "needs Envoy: make setup"
    with contextlib.suppress(OSError):
        if (
            subprocess.run(
                [*UNSHARE, "ip", "link", "add", "type", "veth"], capture_output=True, check=False
            ).returncode
            == 0
        ):
            return None
    return "needs network namespaces (unshare and ip)"


def run_group(
    program: str, options: argparse.Namespace, cases: list[Json], scratch: str
) -> list[tuple[Json, str, str]]:
    """Runs `python -m program --in-namespace`, which calls `inside`."""
    if why := obstacle(options.envoy):
        return [(case, "skipped", why) for case in cases]
    task = {
        "cases": cases,
        "cp": options.cp,
        "eval": options.eval,
        "envoy": options.envoy,
        "dir": os.path.join(scratch, str(group_of(cases[0]))),
    }
    done = subprocess.run(
        [*UNSHARE, sys.executable, "-m", program, "--in-namespace"],
        input=json.dumps(task),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        return [(case, "failed", done.stderr[-900:]) for case in cases]
    results = zip(cases, json.loads(done.stdout), strict=True)
    return [(case, verdict, message) for case, (verdict, message) in results]


class ProxyRunner:
    """A control plane and its proxies, which end with the namespace of this process."""

    def __init__(self, run: Any, task: Json) -> None:
        self.run = run
        self.envoy = task["envoy"]
        self.dir = pathlib.Path(task["dir"])
        self.eval = task["eval"]
        self.proxies: dict[subprocess.Popen[bytes], TextIO] = {}
        self.links = 0
        self.dir.mkdir()
        ip("link set lo up")
        self.node = CompatibleNode(self.dir, "cp", pathlib.Path(task["cp"]), **SETTINGS)
        self.node.start()
        self.dp_server = f"https://localhost:{self.node.dp_port}"
        self.runner = run.Runner(
            argparse.Namespace(
                api=self.node.api,
                dp=self.dp_server,
                zone="kuma-3",
                proxies=True,
                timeout=WAIT_LIMIT,
                no_diff=False,
            )
        )
        self.cp = self.runner.cp

    def call(self, method: str, url: str, body: Json | None = None) -> str:
        status, text = self.run.http(method, url, body and json.dumps(body).encode())
        if status != 200:
            raise Failure(f"{method} {url}: {status} {text}")
        return str(text)

    def documents(self, case: Json, field: str) -> list[Json]:
        return self.run.yload_all(self.runner.read(case, case[field])) if case.get(field) else []

    def bootstrap(self, dataplane: Json, features: list[str], params: Json) -> str:
        who = {"mesh": dataplane["mesh"], "name": dataplane["name"]}
        workload = dataplane.get("labels", {}).get("kuma.io/workload", "")
        body = who | {
            "dataplaneToken": self.call(
                "POST",
                self.node.api + "/tokens/dataplane",
                who | {"validFor": "24h", "workload": workload},
            ),
            "features": features,
            "workdir": "/tmp",
            "readinessPort": params.get("readinessPort", 9902),
            "dnsPort": 15054,
            "ipv6Enabled": ":" in params.get("adminAddress", ""),
            "systemCaPath": "/etc/ssl/certs/ca-certificates.crt",
            "version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.40.0"}},
        }
        config = self.run.yload(self.call("POST", self.dp_server + "/bootstrap", body))
        self.run.walk(
            config,
            lambda d, k: (
                d.update(address=CONTROL_PLANE)
                if k == "portValue" and d[k] == self.node.dp_port
                else None
            ),
        )
        if "adminAddress" in params:
            config["node"]["metadata"] |= {
                "dataplane.admin.address": params["adminAddress"],
                "dataplane.admin.socketPath": "",
            }
        return json.dumps(config)

    def connect(self, dataplane: Json, features: list[str], params: Json | None = None) -> None:
        self.links += 1
        link = f"p{self.links}"
        address = f"192.0.2.{self.links + 1}"
        log = self.dir / f"{dataplane['mesh']}.{dataplane['name']}.log"
        flags = [
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--drain-time-s",
            "1",
            "-l",
            "warning",
            "--config-yaml",
        ]
        # By its descriptor, as its path may be below /tmp.
        with open(self.envoy, "rb") as envoy, open(log, "wb") as errors:
            argv = [
                "unshare",
                "--net",
                "--mount",
                "sh",
                "-c",
                MACHINE,
                "sh",
                address,
                CONTROL_PLANE,
                f"/proc/self/fd/{envoy.fileno()}",
                *flags,
            ]
            argv.append(self.bootstrap(dataplane, features, params or {}))
            proxy = subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                pass_fds=[envoy.fileno()],
                bufsize=0,
            )
        assert proxy.stdin and proxy.stdout
        proxy.stdout.readline()
        ip(
            f"link add {link} up type veth peer eth0 netns {proxy.pid}",
            f"address add {CONTROL_PLANE} peer {address} dev {link}",
        )
        proxy.stdin.write(b"\n")
        self.proxies[proxy] = log.open()

    def disconnect(self) -> None:
        while self.proxies:
            proxy, log = self.proxies.popitem()
            proxy.kill()
            proxy.wait()
            log.close()
        self.accepted()

    def start_mesh(self, case: Json) -> None:
        """Stores the resources of a case of kind xds-config, and starts its proxies."""
        documents = self.documents(case, "resources")
        self.cp.put_docs(documents)
        for dataplane in (d for d in documents if d["type"] == "Dataplane"):
            dns = [] if "listeners" in dataplane["networking"] else ["embedded-dns"]
            reuse = [] if dataplane["name"].endswith("no-reusable-ports") else ["reuse-port"]
            self.connect(dataplane, ["feature-" + f for f in FEATURES + dns + reuse])
        self.accepted()

    def rejections(self) -> list[str]:
        """Waits until every Envoy has ACKed the current revision, or some reject it or exit."""
        revision = request(f"{self.node.api}/meshes").headers["ikada-revision"]
        url = f"{self.node.diagnostics}/propagation?revision={revision}&wait=1s"
        found = []

        def have_answered() -> bool:
            report = json.loads(fetch(url))
            for proxy, log in self.proxies.items():
                text = log.read()
                if "rejected" in text or proxy.poll() is not None:
                    found.append(text[max(text.find("rejected"), 0) :])
            if found or (report["synced"] and len(report["proxies"]) == len(self.proxies)):
                return True
            raise Failure(f"not acknowledged: {report}")

        wait_until(have_answered, "the proxies have answered", timeout=WAIT_LIMIT, interval=0.05)
        return found

    def accepted(self) -> None:
        """Fails unless every Envoy ACKs the current revision."""
        if rejections := self.rejections():
            raise Failure("Envoy: " + "".join(rejections))

    def add_targets(self) -> None:
        """Adds a route, a collector and a destination of each kind, all called `target`."""
        self.cp.put_docs(
            [
                EGRESS,
                *(
                    {
                        "type": kind,
                        "mesh": "envoyconfig",
                        "name": "target",
                        "labels": LABELS,
                        "spec": spec,
                    }
                    for kind, spec in TARGETS.items()
                ),
            ]
        )
        names = ("kri_mhttpr", "extsvc_80", "mzsvc_80")
        wait_until(
            lambda: all(name in self.configs()[0] for name in names),
            f"the client has {names}",
            timeout=WAIT_LIMIT,
        )
        self.accepted()

    def configs(self) -> list[str]:
        return [
            self.call("GET", f"{self.node.api}/meshes/envoyconfig/dataplanes/{name}/_config")
            for name in ("demo-client", "test-server")
        ]

    @functools.cached_property
    def baseline_configs(self) -> list[str]:
        """The configurations between two cases. Each case deletes its policy."""
        return self.configs()

    def in_force(self, policies: list[Json], look: Callable[[], object] = lambda: None) -> object:
        """Applies policies, which Envoy must accept, and returns what `look` sees meanwhile."""
        for policy in policies:
            (policy.get("labels") or {}).pop("kuma.io/effect", None)
        try:
            self.cp.put_docs(policies)
            self.accepted()
            return look()
        finally:
            for policy in policies:
                self.run.http("DELETE", self.node.api + self.cp.path(policy))

    def objection(self, kind: str, resource: Json) -> str | None:
        """Returns Envoy's validation error for a listener or a cluster, if it has one."""
        config = {"staticResources": {kind + "s": [resource]}}
        argv = [
            self.envoy,
            "--mode",
            "validate",
            "-l",
            "critical",
            "--log-format",
            "%v",
            "--config-yaml",
            json.dumps(config),
        ]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return (
            done.stderr.strip()
            .splitlines()[-1]
            .removeprefix("error initializing configuration ''")
            .removeprefix(": ")
            if done.returncode
            else None
        )

    def as_expected(self, policies: list[Json], kind: str, expected: Json) -> str | None:
        """Envoy accepts what the policies make, or has the same objection to the resource that the
        corpus expects: then a remark
        """
        try:
            self.in_force(policies)
        except Failure as refusal:
            wait_until(lambda: not self.rejections(), "Envoy has recovered", timeout=WAIT_LIMIT)
            objection = self.objection(kind, expected)
            # Ikada may find the same fault at the write, and then words it as Kuma's validator
            # does.
            is_same = objection and (
                objection in str(refusal) or "native Envoy resource is not valid" in str(refusal)
            )
            if not is_same:
                raise Failure(
                    f"objection to the expected output: {objection}; to ours: {refusal}"
                ) from None
            return f"{REFUSED}: {objection}"
        return None

    def as_recorded(self, case: Json) -> Json:
        """Only the first case of zone proxies was recorded with the permission that all list. After
        each case Kuma's test puts another in its place, the one of the sidecars' suite. That allows
        by `from`, which lets nobody in to a proxy with a MeshIdentity."""
        documents = self.documents(case, "resources")
        for permission in (d for d in documents if d["type"] == "MeshTrafficPermission"):
            permission["spec"] = {
                "targetRef": {"kind": "Mesh"},
                "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}],
            }
        file = self.dir / "resources.yaml"
        file.write_text("\n---\n".join(map(json.dumps, documents)))
        return case | {"resources": str(file)}

    def configuration(self, case: Json) -> str | None:
        is_mislisted = case["suite"] == "envoyconfig-zoneproxies" and case["id"] != RECORDED_FIRST
        self.runner.xds_config(self.as_recorded(case) if is_mislisted else case)
        if "%%" in self.runner.read(case, case["policies"]):
            return self.doubled_percents(case)
        self.in_force(self.documents(case, "policies"))
        return (
            "runs with the permission that it was recorded with, not the one that it lists"
            if is_mislisted
            else None
        )

    def doubled_percents(self, case: Json) -> str | None:
        """Applies log formats that have every % doubled: as they were meant, and as they are."""
        text = self.runner.read(case, case["policies"])
        logs: list[Json] = []
        self.in_force(self.run.yload_all(text.replace("%%", "%")))
        # The expected listeners have their addresses masked, so another one carries their logs.
        self.run.walk(
            json.loads(self.runner.read(case, case["proxies"][0]["expect"]))["xds"],
            lambda d, k: logs.extend(d[k] if k == "accessLog" else []),
        )
        listener = {
            "name": "logs",
            "address": {"pipe": {"path": "@logs"}},
            "filterChains": [{}],
            "accessLog": logs,
        }
        return self.as_expected(self.run.yload_all(text), "listener", listener)

    def policy(self, case: Json) -> str | None:
        """Applies a valid policy, with its targets replaced by this mesh's proxies and services."""
        policy = json.loads(self.runner.read(case, "request.json")) | {"mesh": "envoyconfig"}
        spec = policy["spec"]
        top = spec.get("targetRef", {"kind": "Mesh"})
        is_for_gateways = top["kind"] == "MeshGateway" or top.get("proxyTypes") == ["Gateway"]
        if top["kind"] == "MeshHTTPRoute":
            spec["targetRef"] = {"kind": "MeshHTTPRoute", "name": "target"}
        elif top["kind"] != "Mesh" or is_for_gateways:
            spec["targetRef"] = {"kind": "Dataplane"}
        for item in spec.get("to") or []:
            kind = item["targetRef"]["kind"]
            item["targetRef"] = (
                {"kind": kind, "labels": LABELS}
                if kind in TARGETS
                else SERVER
                if kind == "MeshService"
                else item["targetRef"]
            )
            # The server has an HTTP route, which wins.
            if policy["type"] == "MeshTCPRoute":
                item["targetRef"] = (
                    {"kind": "MeshService", "name": "demo-client"}
                    if kind == "MeshService"
                    else item["targetRef"]
                )
                self.run.walk(
                    item,
                    lambda d, k: (
                        d.update(backendRefs=[SERVER | {"port": 80}])
                        if k == "backendRefs"
                        else None
                    ),
                )
        self.run.walk(
            spec,
            lambda d, k: (
                d[k].update(labels=LABELS) if k == "backendRef" and "labels" in d[k] else None
            ),
        )
        self.run.walk(
            policy, lambda d, k: d[k].update(path="/tmp/access.log") if k == "file" else None
        )
        if '"op": "replace", "path": "/foo/' in json.dumps(policy):
            return self.held_back(policy, "there is nothing at")
        before = self.baseline_configs
        try:
            is_idle = self.in_force([policy], self.configs) == before
        except Failure as refusal:
            if not is_for_gateways or ": 400 " not in str(refusal):
                raise
            return "is valid for gateways alone, so Envoy gets nothing of it"
        return "changes nothing for these proxies, so Envoy gets nothing of it" if is_idle else None

    def held_back(self, policy: Json, reason: str) -> str:
        """Applies a patch that yields no configuration. The control plane must log why."""
        with self.node.log.open() as log:
            log.read()

            def is_logged() -> bool:
                return any("the proxy keeps what it has" in line and reason in line for line in log)

            try:
                self.cp.put_docs([policy])
                wait_until(is_logged, f"the log has {reason!r}", timeout=WAIT_LIMIT)
            finally:
                self.run.http("DELETE", self.node.api + self.cp.path(policy))
        self.accepted()
        return f"the control plane sends nothing and says why: {reason}"

    def patched(self, case: Json) -> str | None:
        """Adds each resource that results from a case of `proxypatch` to the proxies."""
        ours = json.loads(
            subprocess.run([self.eval, case["_dir"]], capture_output=True, check=True).stdout
        )["resources"]
        expected = {
            r["name"]: r["resource"]
            for d in self.documents(case, "expect")
            for r in d.get("resources") or []
        }
        if {r["name"] for r in ours} != set(expected):
            raise Failure("other resources than expected")
        remark = None if ours else "leaves no resource for Envoy"
        for made in ours:
            kind = made["resource"].pop("@type").rsplit(".", 1)[1].lower()
            spec = {
                "default": {
                    "appendModifications": [
                        {kind: {"operation": "Add", "value": json.dumps(made["resource"])}}
                    ]
                }
            }
            policy = {"type": "MeshProxyPatch", "mesh": "envoyconfig", "name": "p", "spec": spec}
            if "edsClusterConfig" in expected[made["name"]]:
                remark = self.held_back(policy, "takes its endpoints from the assignment")
                continue
            remark = (
                self.as_expected(
                    [policy],
                    kind,
                    {k: v for k, v in expected[made["name"]].items() if k != "@type"},
                )
                or remark
            )
        return remark

    def dataplane(self, case: Json) -> None:
        """Completes the Dataplane of a generator's case, and connects it in a mesh of its own."""
        name = f"mesh-{time.monotonic_ns()}"
        params = case.get("params") or {}
        documents = self.documents(case, "resources")
        mesh: Json = next((d for d in documents if d["type"] == "Mesh"), {"type": "Mesh"}) | {
            "name": name
        }
        mesh["meshServices"] = {
            "mode": params.get("meshServiceMode") or params.get("meshServicesMode") or "Disabled"
        }
        if "mode" in params:
            mesh["mtls"]["backends"][0]["mode"] = params["mode"]
        own: Json = (
            {"type": "Dataplane", "name": "web-1"}
            | next(iter(self.documents(case, "dataplane")), {})
            | {"mesh": name}
        )
        own["networking"] = {
            "address": "192.168.0.1",
            "inbound": [{"port": 1, "tags": {"kuma.io/service": "web"}}],
        } | own.get("networking", {})
        for tags in (i["tags"] for i in own["networking"]["inbound"] if i.get("tags")):
            tags.setdefault("kuma.io/service", "web")
        others: list[Json] = [d | {"mesh": name} for d in documents if d["type"] != "Mesh"]
        for selector in (s for d in others for s in d.get("destinations", [])):
            selector["match"] = {"kuma.io/service": "*", "kuma.io/protocol": "http"}
        features = params.get("features") or params.get("dataplaneMeta", {}).get("Features") or {}
        self.cp.put_docs([mesh, *others, own])
        try:
            self.connect(own, [f for f, on in features.items() if on], params)
            self.accepted()
        finally:
            self.disconnect()


def inside(run: Any, corpus: pathlib.Path) -> None:
    """Runs the cases on standard input and prints their results."""
    if os.getpid() != 1:
        sys.exit("--in-namespace is for the namespace that this program makes itself")
    task = json.load(sys.stdin)
    proxies = ProxyRunner(run, task)
    first = task["cases"][0]
    results = []
    if first["kind"] == "xds-config":
        proxies.start_mesh(first)
    elif first.get("function") != "xds-part":
        proxies.start_mesh(
            {
                "_dir": min((corpus / "envoyconfig-sidecars").iterdir()),
                "resources": "resources.yaml",
            }
        )
    if group_of(first) == "rest":
        proxies.add_targets()
    for case in task["cases"]:
        exceptions.begin(case["id"])
        try:
            check = {
                "rest": proxies.policy,
                "xds-part": proxies.dataplane,
                "apply-modifications": proxies.patched,
            }.get(str(group_of(case)), proxies.configuration)
            results.append(("passed", check(case) or exceptions.remark()))
        except Failure as e:
            results.append(("failed", str(e)))
            # The later cases probably fail too, so they get little time.
            proxies.runner.o.timeout = 2
    json.dump(results, sys.stdout)
