"""Real programs for the rows to break, and what `ikadactl check` and Prometheus say about them.

A bed has its own network, mounts and process ids. Any port is free in it, no packet leaves it, and
its processes end with it."""

import base64
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import monitoring
from monitoring import ROOT

PROGRAMS = Path(os.environ.get("IKADA_BIN_DIR") or ROOT / "target/debug").absolute()
ENVOY = Path(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy").absolute()
PROMETHEUS = (
    Path(os.environ.get("IKADA_PROMETHEUS_DIR") or ROOT / ".venv/prometheus").absolute()
    / "prometheus"
)
DEADLINE = 300
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
PORTS = itertools.count(20_000)
Json = dict[str, Any]


class Failure(Exception):
    pass


def until(what: str, problems: Callable[[], object]) -> None:
    """Polls until `problems` returns nothing, and does not fail."""
    end = time.monotonic() + DEADLINE
    while True:
        try:
            found = problems()
        except (OSError, Failure) as error:
            found = error
        if not found:
            return
        if time.monotonic() > end:
            raise Failure(f"waited {DEADLINE} s until {what}: {found}")
        time.sleep(0.7)


def run(*command: object, env: dict[str, str] | None = None, check: bool = True) -> str:
    words = list(map(str, command))
    done = subprocess.run(
        words,
        env=os.environ | (env or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if check and done.returncode:
        raise Failure(f"{' '.join(words)}: exit code {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def http(url: str, method: str = "GET", body: object = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    try:
        with DIRECT.open(
            urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method),
            timeout=60,
        ) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        raise Failure(f"{method} {url}: {error.code} {error.read().decode()}") from None


def enter_namespaces() -> Path:
    """Runs this program again with its own network and process ids, and returns a folder for it."""
    if os.getpid() != 1:
        user = ["--user", "--map-root-user"] if os.geteuid() else []
        with tempfile.TemporaryDirectory(prefix="ikada-") as folder:
            unshare = [
                "unshare",
                *user,
                "--net",
                "--mount",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
            ]
            code = subprocess.run(
                [*unshare, sys.executable, *sys.argv],
                env=os.environ | {"TMPDIR": folder},
                check=False,
            ).returncode
            for log in sorted(Path(folder).rglob("*.log")) if code else []:
                print(
                    f"--- {log.relative_to(folder)}",
                    *log.read_text(errors="replace").splitlines()[-5:],
                    sep="\n",
                )
        sys.exit(code)
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    return Path(os.environ["TMPDIR"])


def faketime() -> dict[str, str]:
    return {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "DONT_FAKE_MONOTONIC": "1",
    }


def shifted(offset: str) -> dict[str, str]:
    """The environment of a program whose clock is wrong by an offset such as `-360d`."""
    return faketime() | {"FAKETIME": offset}


class Process:
    """A program that can be started again. Its working directory is its own, and its log is beside
    that.
    """

    def __init__(self, folder: Path, name: str, *command: object) -> None:
        self.name = name
        self.home = folder / name
        self.command = list(command)
        self.env: dict[str, str] = {}
        self.child: subprocess.Popen[bytes] | None = None
        self.home.mkdir(exist_ok=True)

    def launch(self) -> None:
        with self.home.with_suffix(".log").open("ab") as log:
            command = list(map(str, self.command))
            env = os.environ | {"TMPDIR": str(self.home)} | self.env
            self.child = subprocess.Popen(
                command,
                cwd=self.home,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self.child and self.child.poll() is None:
            self.child.send_signal(number)
            self.child.wait(DEADLINE)
        self.child = None

    def kill(self) -> None:
        self.stop(signal.SIGKILL)


class Node(Process):
    """A node about which `check` finds nothing. It has its own disk in memory, so a busy host does
    not make its syncs slow.
    """

    def __init__(self, folder: Path, name: str, **settings: object) -> None:
        super().__init__(folder, name, PROGRAMS / "ikada-cp", "run")
        self.port, self.dp_port, self.diagnostics_port, self.mads_port, self.peer_port = (
            itertools.islice(PORTS, 5)
        )
        self.api = f"http://127.0.0.1:{self.port}"
        self.disk = self.home / "disk"
        self.data = self.disk / "data"
        self.ca = self.data / "tls/kuma-cp.crt"
        self.disk.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", "size=128m", "tmpfs", self.disk)
        self.set(
            DATA_DIR=self.data,
            API_SERVER_HTTP_INTERFACE="127.0.0.1",
            API_SERVER_HTTP_PORT=self.port,
            API_SERVER_HTTPS_ENABLED="false",
            DP_SERVER_PORT=self.dp_port,
            DIAGNOSTICS_SERVER_PORT=self.diagnostics_port,
            MONITORING_ASSIGNMENT_SERVER_PORT=self.mads_port,
            RAFT_LISTEN=f"127.0.0.1:{self.peer_port}",
            RAFT_NAME=name,
            RAFT_SEGMENT_BYTES=1 << 20,
            RAFT_NEW_CLUSTER="true",
            BACKUP_DIRECTORY=self.home / "backups",
        )
        self.set(**settings)

    def set(self, **settings: object) -> None:
        """Sets variables without their prefix. An empty one counts as not set."""
        self.env |= {f"IKADA_{name}": str(value) for name, value in settings.items()}

    def wait(self) -> None:
        until(
            f"{self.name} is ready",
            lambda: http(f"http://127.0.0.1:{self.diagnostics_port}/ready") and None,
        )

    def start(self) -> None:
        self.launch()
        self.wait()

    def restart(self, **settings: object) -> None:
        self.stop()
        self.set(**settings)
        self.start()

    def allow_slow_disk(self) -> None:
        """Makes `delay_syncs` work from the next start on."""
        library = self.home.parent / "slow_disk.so"
        if not library.exists():
            run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_disk.c"))
        self.env["LD_PRELOAD"] = str(library)

    def delay_syncs(self, milliseconds: int) -> None:
        (self.home / "sync-delay").write_text(str(milliseconds))

    def ctl(self, *arguments: object, env: dict[str, str] | None = None, check: bool = True) -> str:
        return run(
            PROGRAMS / "ikadactl",
            "--no-config",
            "--address",
            self.api,
            *arguments,
            env=env,
            check=check,
        )

    def get(self, path: str) -> Any:
        return json.loads(http(self.api + path))

    def apply(self, *resources: Json) -> None:
        """Retries, because a busy machine can cause an election."""
        file = self.home / "applied.yaml"
        file.write_text("\n---\n".join(map(json.dumps, resources)))
        until("the resources are applied", lambda: self.ctl("apply", "-f", file) and None)

    def delete(self, *resources: Json) -> None:
        for one in resources:
            self.ctl(
                "delete",
                one["type"].lower().replace("globalsecret", "global-secret"),
                one["name"],
                *(["-m", one["mesh"]] if "mesh" in one else []),
            )

    def write_entries(self, count: int, writers: int = 1) -> None:
        def write(number: int) -> None:
            body = secret(f"written-{number % writers}", str(number), mesh=None)
            until(
                "a write succeeds",
                lambda: http(f"{self.api}/global-secrets/{body['name']}", "PUT", body) and None,
            )

        with ThreadPoolExecutor(writers) as pool:
            list(pool.map(write, range(count)))

    def old_token(self, kind: str, key_path: str, *arguments: str, age: str = "-345d") -> str:
        """A token for a year that was signed this long ago, with the key in the secret at
        `key_path`.
        """
        key = self.home / "signing.key"
        key.write_bytes(base64.b64decode(self.get(key_path)["data"]))
        return self.ctl(
            "generate",
            kind,
            *arguments,
            "--valid-for=8760h",
            "--signing-key-path",
            key,
            "--kid=1",
            env=shifted(age),
        ).strip()


def secret(name: str, text: str, mesh: str | None = "default") -> Json:
    return ({"type": "Secret", "mesh": mesh} if mesh else {"type": "GlobalSecret"}) | {
        "name": name,
        "data": base64.b64encode(text.encode()).decode(),
    }


def resource(kind: str, name: str, spec: Json, mesh: str = "default") -> Json:
    return {"type": kind, "mesh": mesh, "name": name, "spec": spec}


@dataclass(frozen=True)
class Pair:
    """The files of a certificate and its key."""

    cert: Path
    key: Path

    def secrets(self, name: str, mesh: str = "default") -> list[Json]:
        return [
            secret(f"{name}-cert", self.cert.read_text(), mesh),
            secret(f"{name}-key", self.key.read_text(), mesh),
        ]

    def text(self) -> str:
        return self.cert.read_text() + self.key.read_text()


@dataclass(frozen=True)
class Finding:
    id: str
    severity: str
    subject: str
    message: str
    fix: str


@dataclass(frozen=True)
class Observation:
    findings: list[Finding]
    # The findings, and the alerts that fire.
    firing: set[str]
    # The same with the alerts whose expression has just become true.
    raised: set[str]


class Bed:
    """A subclass creates its nodes, calls `monitor`, and starts them."""

    # It is also the time that a scrape may take.
    scrape_interval = "2s"

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # `ikadactl check` runs on each of these, with these flags and variables.
        self.checked: list[Node] = []
        self.check_flags: list[object] = []
        self.check_env: dict[str, str] = {}
        self.targets = 0
        self.last: Observation | None = None

    def monitor(self, nodes: list[Node], discovery: Node | None = None) -> None:
        self.targets += len(nodes)
        urls = [f"http://127.0.0.1:{discovery.mads_port}/http_sd"] if discovery else []
        config = monitoring.write_configuration(
            self.folder,
            [f"127.0.0.1:{node.diagnostics_port}" for node in nodes],
            urls,
            self.scrape_interval,
        )
        flags = (
            f"--config.file={config}",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:9090",
        )
        Process(self.folder, "prometheus", PROMETHEUS, *flags).launch()

    def prometheus(self, path: str) -> Any:
        return json.loads(http(f"http://127.0.0.1:9090/api/v1/{path}"))["data"]

    def wait_until_healthy(self) -> None:
        until(
            f"Prometheus has {self.targets} targets",
            lambda: self.targets - len(self.prometheus("query?query=up==1")["result"]),
        )
        until("the new bed raises nothing", lambda: sorted(self.observe().raised))

    def observe(self) -> Observation:
        reports = [
            json.loads(
                node.ctl("check", "-o", "json", *self.check_flags, env=self.check_env, check=False)
            )
            for node in self.checked
        ]
        listed = (
            finding
            for report in reports
            for check in report["checks"]
            for finding in check["findings"]
        )
        findings = [
            Finding(**{field: finding[field] for field in Finding.__annotations__})
            for finding in listed
        ]
        rules = [rule for group in self.prometheus("rules")["groups"] for rule in group["rules"]]
        if broken := [
            (rule["name"], rule.get("lastError")) for rule in rules if rule["health"] != "ok"
        ]:
            raise Failure(f"Prometheus has not evaluated {broken}")
        # A label that the expression drops leaves a gap in the summary.
        summaries = [alert["annotations"]["summary"] for rule in rules for alert in rule["alerts"]]
        if incomplete := [
            text for text in summaries if "  " in text or " ." in text or "<no value>" in text
        ]:
            raise Failure(f"a summary lacks a label: {incomplete}")
        ids = {finding.id for finding in findings}
        firing, raised = (
            {rule["name"] for rule in rules if rule["state"] in states}
            for states in (["firing"], ["firing", "pending"])
        )
        self.last = Observation(findings, ids | firing, ids | raised)
        return self.last

    def certificate(
        self, name: str, left: int = 365, is_ca: bool = False, issuer: Pair | None = None
    ) -> Pair:
        """A certificate for a year, of which `left` days are left. Its file ends with the chain of
        its issuer.
        """
        pair = Pair(self.folder / f"{name}.crt", self.folder / f"{name}.key")
        leaf = ("basicConstraints=critical,CA:FALSE", "subjectAltName=DNS:localhost,IP:127.0.0.1")
        extensions = (
            ("basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign,cRLSign")
            if is_ca
            else leaf
        )
        command = [
            "openssl",
            "req",
            "-config",
            os.devnull,
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "365",
        ]
        command += [
            f"-subj=/CN={name}",
            f"-out={pair.cert}",
            f"-keyout={pair.key}",
            *(f"-addext={one}" for one in extensions),
        ]
        run(
            *command,
            *([f"-CA={issuer.cert}", f"-CAkey={issuer.key}"] if issuer else []),
            env=shifted(f"-{365 - left}d"),
        )
        if issuer:
            pair.cert.write_text(pair.cert.read_text() + issuer.cert.read_text())
        return pair
