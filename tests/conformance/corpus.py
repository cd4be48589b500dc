"""Runs the whole conformance corpus against a build of this repository and prints a table per
suite.

  python -m tests.conformance.corpus [--suite GLOB ...] [--case GLOB ...] [--jobs N] [-v]

Functions are evaluated by conformance-eval. REST cases run against
`ikada-cp run --load BUNDLE --api-only`: one process for each bundle, mode and configuration,
started anew after a case that changed the store, unless the case only validates a new resource and
that can be deleted. Cases of kumactl run `ikadactl` against such a process, or against a server
that gives the recorded reply. Cases with proxies: proxies.py. Cases are compared by the
corpus's own run.py.

  passed   as expected
  failed   anything else
  skipped  needs network namespaces, several control planes, or a function that is not built
  left     answered 501, or failed with a kind in its bundle that is not built

Some cases cannot be taken literally:

- Nine of envoyconfig-zoneproxies get their permission with `from`, and two of validation-policies
  skip the schema, as in Kuma's own tests.
- Most results of proxypatch are invalid, so a rejection passes if Envoy rejects the expected output
  too. For a patch of a missing field or cluster, the control plane must send nothing and say why.
- context-hash tests caches that Ikada lacks, so the runner checks that the right proxies are
  regenerated.
- For xds-*, it builds a whole mesh from the case's `context`.

Exit status: 0 nothing failed, and every suite named in conformance.toml passed completely; 1
otherwise; 2 could not run. Corpus: IKADA_CONFORMANCE_DIR, else ../shared/conformance beside the
repository.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import fnmatch
import http.server
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
import urllib.parse
from collections.abc import Iterator
from typing import Any, NoReturn

from tests.runner.prerequisites import shared
from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    ROOT,
    Failure,
    Json,
)

from . import exceptions, nodes, proxies
from .shared import load_module

# A group of cases that share a process is cut into pieces of this size, so that the workers stay
# busy until the end.
PIECE = 40
# Settings of the caller's shell would change the programs. Those of the tests stay.
FOREIGN_VARIABLE = re.compile(r"KUMA_|IKADACTL_|IKADA_(?!([A-Z]+_DIR|ENVOY|NO_SKIPS)$)")
# What asks for the recorded replies of kumactl-inspect, and where.
INSPECTIONS = {
    "inspect-dataplane": ("dataplane backend-1", "dataplanes/backend-1/policies"),
    "inspect-health-check": ("healthcheck hc1", "health-checks/hc1/dataplanes"),
    "inspect-health-check-1.5": ("healthcheck hc1", "health-checks/hc1/dataplanes"),
    "inspect-meshgateway-dataplanes": ("meshgateway gateway", "meshgateways/gateway/dataplanes"),
    "inspect-mtp-dp": (
        "meshtrafficpermission tt1 --new-api",
        "meshtrafficpermissions/tt1/_resources/dataplanes",
    ),
    "inspect-traffic-permission": ("traffic-permission tp1", "traffic-permissions/tp1/dataplanes"),
    "inspect-traffic-trace": ("traffic-trace tt1", "traffic-traces/tt1/dataplanes"),
}

# A case, its verdict, and the reason or a remark.
Result = tuple[Json, str, str]

# `replies` has the replies to the case that this thread runs.
seen = threading.local()
stopping = threading.Event()


def die(text: str) -> NoReturn:
    print("conformance: " + text, file=sys.stderr)
    sys.exit(2)


def load_runner(corpus: pathlib.Path) -> Any:
    """Returns the corpus's run.py as a module, with its HTTP calls recorded."""
    run = load_module(corpus / "run.py")
    # A timeout of the harness then fails a case, and `wait_until` retries a failure of run.py.
    run.Fail = Failure
    plain = run.http

    def http(method: str, url: str, *args: Any, **kwargs: Any) -> Any:
        status, body = plain(method, url, *args, **kwargs)
        getattr(seen, "replies", []).append((method, status, url))
        return status, body

    run.http = http
    exceptions.install(run)
    compare_lookup_family(run)
    return run


def compare_lookup_family(run: Any) -> None:
    """The corpus has `dnsLookupFamily` removed. Its proxies have IPv4 addresses, so a cluster with
    DNS names that lacks `V4_ONLY` is made to differ.
    """
    plain = run.envoyconfig

    def envoyconfig(answer: Json) -> Any:
        normalized = plain(answer)
        for name, cluster in (answer.get("xds") or {}).get(run.T_CLUSTER, {}).items():
            if cluster.get("type") == "STRICT_DNS" and cluster.get("dnsLookupFamily") != "V4_ONLY":
                normalized["xds"][run.T_CLUSTER][run.strings(name)]["dnsLookupFamily"] = (
                    cluster.get("dnsLookupFamily", "AUTO")
                )
        return normalized

    run.envoyconfig = envoyconfig


@contextlib.contextmanager
def recorded(path: str, body: bytes) -> Iterator[str]:
    """Yields the address of a server that has one reply, at one path."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found = urllib.parse.urlsplit(self.path).path == path
            self.send_response(200 if found else 404)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body) if found else 0))
            self.end_headers()
            if found:
                self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Worker:
    """Runs cases one after the other."""

    def __init__(self, run: Any, options: argparse.Namespace, scratch: str) -> None:
        self.run = run
        self.options = options
        self.scratch = scratch
        self.launcher = nodes.Launcher(run, options, scratch)
        o = argparse.Namespace(
            api=None,
            dp=None,
            mode="zone",
            zone="default",
            preload_cmd=None,
            launch_cmd="own",
            eval_cmd=shlex.quote(options.eval) + " {case}",
            start_timeout=nodes.START_TIMEOUT,
            timeout=30,
            proxies=False,
            no_diff=False,
            env_ok=False,
            relax=False,
            kumactl=options.kumactl,
        )
        self.runner = run.Runner(o)
        self.runner.cp.launch = self.launch

    def launch(self, case: Json, bundle: str) -> None:
        """Replaces the launcher of run.py, which would start a process for every case."""
        node = self.launcher.node_for(case, bundle)
        self.runner.cp.api = node.api
        self.runner.cp.dp = node.dp_server
        seen.replies = []

    def unbuilt_kinds(self, case: Json) -> list[str]:
        """Returns the bundle's kinds that are not built, and so are stored without defaults."""
        if not case.get("resources"):
            return []
        documents = self.run.yload_all((pathlib.Path(case["_dir"]) / case["resources"]).read_text())
        built = subprocess.check_output([self.options.eval, "--kinds"], text=True).split()
        return sorted({d.get("type", "") for d in documents} - set(built))

    def one(self, case: Json) -> tuple[str, str]:
        run = self.run
        seen.replies = []
        exceptions.begin(case["id"])
        try:
            if case["kind"] == "kumactl-response":
                self.inspection(case)
            elif case["kind"] == "rest" and case["drivable"] == "function":
                self.semantic_check(case)
            else:
                self.runner.run(self.prepared(case))
            result = "passed"
            message = exceptions.remark()
        except run.Skip as e:
            result = "skipped"
            message = str(e)
        except Failure as e:
            result = "failed"
            message = str(e)
        except Exception as e:  # noqa: BLE001
            # A reply that run.py cannot handle fails its case, and must not end the run.
            result = "failed"
            message = f"{type(e).__name__}: {e}"
        not_built = [url for _, status, url in seen.replies if status == 501]
        if result == "failed" and not_built:
            result = "left"
            message = resource_path(not_built[0])
        elif result == "failed" and (kinds := self.unbuilt_kinds(case)):
            result = "left"
            message = kinds[0]
        writes = [
            (status, url)
            for method, status, url in seen.replies
            if method != "GET" and 200 <= status < 300
        ]
        if case.get("argv", [""])[0] == "apply" or not all(
            self.undo(case, *write) for write in writes
        ):
            self.launcher.stop()
        return result, message

    def undo(self, case: Json, status: int, url: str) -> bool:
        """Deletes what a case of validation has created, which is much cheaper than a new process.
        Returns whether it is gone.
        """
        if status != 201 or "validation" not in case["suite"] or self.options.nodes > 1:
            return False
        with contextlib.suppress(OSError):
            return bool(self.run.http("DELETE", url)[0] == 200)
        return False

    def semantic_check(self, case: Json) -> None:
        """Validates a body that the schema rejects by the rules of its kind alone."""
        done = subprocess.run(
            [self.options.eval, case["_dir"]],
            check=False,
            capture_output=True,
            text=True,
            timeout=30,
        )
        if done.returncode or json.loads(done.stdout)["violations"]:
            raise Failure(done.stderr or done.stdout)

    def prepared(self, case: Json) -> Json:
        """Gives a case of kumactl an empty bundle if it has none, so that run.py adds the mesh."""
        if case["kind"] != "kumactl" or case.get("resources"):
            return case
        nothing = os.path.join(self.scratch, "nothing.yaml")
        pathlib.Path(nothing).touch()
        return dict(case, resources=nothing)

    def inspection(self, case: Json) -> None:
        """Checks that a recorded reply is shown as kumactl shows it."""
        run = self.run
        folder = pathlib.Path(case["_dir"])
        what, path = INSPECTIONS[case["id"].split("/")[1]]
        with recorded(
            "/meshes/default/" + path, (folder / case["response"]).read_bytes()
        ) as address:
            config = os.path.join(self.scratch, f"config-{threading.get_ident()}")
            add = [
                "config",
                "control-planes",
                "add",
                "--name",
                "c",
                "--address",
                address,
                "--overwrite",
                "--skip-check",
            ]
            for argv in (add, ["inspect", *what.split()]):
                done = subprocess.run(
                    [self.options.kumactl, "--config-file", config, *argv],
                    check=False,
                    capture_output=True,
                    text=True,
                    timeout=30,
                )
                if done.returncode:
                    raise Failure(f"exit {done.returncode}: {done.stderr or done.stdout}")
        difference = run.diff(
            (folder / case["expect"]).read_text().strip().split("\n"),
            done.stdout.strip().split("\n"),
        )
        if difference:
            raise Failure(difference)

    def piece(self, cases: list[Json]) -> list[Result]:
        out = []
        try:
            for case in cases:
                if stopping.is_set():
                    break
                out.append((case, *self.one(case)))
        finally:
            self.launcher.stop()
        return out


def resource_path(url: str) -> str:
    """Returns the part of a path that names the kind, and what is asked of it: meshtimeouts,
    dataplanes/_rules
    """
    parts = urllib.parse.urlsplit(url).path.strip("/").split("/")
    if parts[0] == "meshes" and len(parts) > 2:
        parts = parts[2:]
    return "/".join(parts[:1] + [p for p in parts[1:] if p.startswith("_")])


def pieces(run: Any, cases: list[Json]) -> list[list[Json]]:
    """Groups the cases that can share a process."""
    groups = collections.defaultdict(list)
    for c in cases:
        bundle = os.path.join(c["_dir"], c["resources"]) if c.get("resources") else os.devnull
        key = nodes.setup_of(c, bundle) if c["kind"] == "rest" else c["kind"]
        groups[key].append(c)
    out = [g[i : i + PIECE] for g in groups.values() for i in range(0, len(g), PIECE)]
    return sorted(out, key=len, reverse=True)


def read_cases(run: Any, corpus: pathlib.Path, options: argparse.Namespace) -> list[Json]:
    cases = []
    for d, dirs, files in os.walk(corpus):
        dirs.sort()
        if "case.yaml" not in files:
            continue
        with open(os.path.join(d, "case.yaml"), encoding="utf-8") as f:
            c = run.yload(f)
        c["_dir"] = d
        if options.nodes == 1:
            cases += [c, *proxies.derived(c)]
        elif c["kind"] in ("rest", "kumactl") and not proxies.group_of(c):
            cases.append(c)

    def wanted(name: str, patterns: list[str]) -> bool:
        return not patterns or any(fnmatch.fnmatch(name, p) for p in patterns)

    return [c for c in cases if wanted(c["suite"], options.suite) and wanted(c["id"], options.case)]


def table(
    results: list[Result], complete: list[str]
) -> tuple[dict[str, collections.Counter[str]], collections.Counter[str]]:
    columns = ("passed", "failed", "skipped", "left")
    rows: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    for case, result, _ in results:
        rows[case["suite"]][result] += 1
    total = collections.Counter[str]()
    line = "%-28s" + " %7s" * len(columns) + "  %s"
    print((line % ("suite", *columns, "")).rstrip())
    for suite in sorted(rows):
        total.update(rows[suite])
        note = "complete" if suite in complete else ""
        print((line % (suite, *(rows[suite][c] for c in columns), note)).rstrip())
    print((line % ("total", *(total[c] for c in columns), "")).rstrip())
    return rows, total


def main() -> int:
    a = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    a.add_argument("--suite", action="append", default=[], metavar="GLOB")
    a.add_argument("--case", action="append", default=[], metavar="GLOB", help="<suite>/<case>")
    a.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 2, help="cases at a time [%(default)s]"
    )
    a.add_argument("--cp", default=str(PROGRAMS / "ikada-cp"), metavar="FILE", help="[%(default)s]")
    a.add_argument(
        "--eval", default=str(PROGRAMS / "conformance-eval"), metavar="FILE", help="[%(default)s]"
    )
    a.add_argument(
        "--kumactl",
        default=str(PROGRAMS / "ikadactl"),
        metavar="FILE",
        help="runs the suites kumactl-*; may be stock kumactl [%(default)s]",
    )
    a.add_argument(
        "--nodes",
        type=int,
        choices=(1, 3, 5),
        default=1,
        help="several: only cases of REST and kumactl, spread over a cluster",
    )
    a.add_argument(
        "--envoy",
        default=str(ENVOY),
        metavar="FILE",
        help="[%(default)s]",
    )
    a.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    a.add_argument("--keep", action="store_true", help="keep data directories and logs")
    a.add_argument("--json", metavar="FILE", help="write the result of every case")
    a.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="say why cases were skipped or left, and the remarks of those that passed",
    )
    o = a.parse_args()

    corpus = shared("conformance")
    if not (corpus / "run.py").is_file():
        die(f"no corpus in {corpus}: set IKADA_CONFORMANCE_DIR")
    if o.in_namespace:
        proxies.inside(load_runner(corpus), corpus)
        return 0
    for binary in (o.cp, o.eval, o.kumactl):
        if not os.access(binary, os.X_OK):
            die(f"{binary} is missing: cargo build --workspace")
    if o.jobs < 1:
        die("--jobs must be at least 1")
    run = load_runner(corpus)
    complete = tomllib.loads((ROOT / "tests/conformance/conformance.toml").read_text())["complete"]
    cases = read_cases(run, corpus, o)
    if not cases:
        die("no such cases")
    unknown = (
        []
        if o.suite or o.case or o.nodes > 1
        else sorted(set(complete) - {c["suite"] for c in cases})
    )
    if unknown:
        die("conformance.toml names suites that the corpus lacks: " + ", ".join(unknown))

    for variable in list(filter(FOREIGN_VARIABLE.match, os.environ)):
        del os.environ[variable]
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    scratch = tempfile.mkdtemp(prefix="ikada-conformance-")
    if o.nodes > 1:
        nodes.spread_requests(run)
    results = []
    started = time.monotonic()
    pool = concurrent.futures.ThreadPoolExecutor(o.jobs)
    try:
        groups = collections.defaultdict(list)
        for case in cases:
            groups[proxies.group_of(case)].append(case)
        todo = [
            pool.submit(proxies.run_group, __spec__.name, o, group, scratch)
            for name, group in groups.items()
            if name
        ]
        todo += [
            pool.submit(lambda piece: Worker(run, o, scratch).piece(piece), p)
            for p in pieces(run, groups[None])
        ]
        for done in concurrent.futures.as_completed(todo):
            for case, result, message in done.result():
                results.append((case, result, message))
                if result == "failed" or o.verbose and message:
                    print(
                        "{} {}\n     {}".format(result.upper(), case["id"], message[:1000]),
                        flush=True,
                    )
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 2
    finally:
        for number in (signal.SIGINT, signal.SIGTERM):  # nothing may interrupt the cleaning up
            signal.signal(number, signal.SIG_IGN)
        stopping.set()
        pool.shutdown(wait=True, cancel_futures=True)
        if o.keep:
            print(f"data and logs are in {scratch}")
        else:
            shutil.rmtree(scratch, ignore_errors=True)

    rows, total = table(results, complete)
    for path, n in collections.Counter(
        message for _, result, message in results if result == "left"
    ).most_common():
        print(f"left {n:4}: {path}")
    for remark, n in collections.Counter(
        message.split(":")[0] for _, result, message in results if result == "passed" and message
    ).most_common():
        print(f"passed {n:4}: {remark}")
    if o.nodes > 1:
        print("requests to the API by node:", *(nodes.answered[n] for n in range(o.nodes)))
    print(f"{len(results)} cases in {time.monotonic() - started:.0f} s")
    if o.json:
        out = [
            {"id": c["id"], "result": r, "message": m}
            for c, r, m in sorted(results, key=lambda x: x[0]["id"])
        ]
        pathlib.Path(o.json).write_text(json.dumps(out, indent=1) + "\n")
    if why := proxies.obstacle(o.envoy):
        print(f"cases with proxies cannot run on this machine: {why}")
        if not os.environ.get("IKADA_NO_SKIPS"):
            complete = [s for s in complete if s not in (*proxies.SUITES, proxies.ACCEPTS)]
    broken = [s for s in complete if s in rows and rows[s]["passed"] != sum(rows[s].values())]
    for suite in broken:
        print(f"{suite} is not complete any more")
    return 1 if total["failed"] or broken else 0


if __name__ == "__main__":
    sys.exit(main())
