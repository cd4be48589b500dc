#!/usr/bin/env python3
"""Runs the whole conformance corpus against a build of this repository and prints a table per
suite.

  tests/conformance.py [--suite GLOB ...] [--case GLOB ...] [--jobs N] [-v]

Functions are evaluated by conformance-eval. REST cases run against
`ikada-cp run --load BUNDLE --api-only`: one process for each bundle, mode and configuration,
started anew after a case that changed the store, unless the case only validates a new resource and
that can be deleted. Cases of kumactl run `ikadactl` against such a process, or against a server
that gives the recorded reply. Cases with proxies: conformance_proxies.py. Cases are compared by the
corpus's own run.py.

  passed   as expected
  failed   anything else
  skipped needs what is not given (network namespaces, several control planes) or a function that is
  not built yet
  left     answered 501, or failed with resources of a kind in its bundle that is not built yet (listed below the table)

Some cases cannot be taken literally:

- Nine of envoyconfig-zoneproxies get their permission with `from`, and two of validation-policies
  skip the schema, as in Kuma's own tests.
- Most results of proxypatch are invalid, so a rejection passes if Envoy rejects the expected output
  too. For a patch of a missing field or cluster, the control plane must send nothing and say why.
- context-hash tests caches that Ikada lacks, so the runner checks that the right proxies are
  regenerated.
- For xds-*, it builds a whole mesh from the case's `context`.

Exit status: 0 nothing failed, and every suite named in tests/conformance.toml passed completely; 1
otherwise; 2 could not run. Corpus: IKADA_CONFORMANCE_DIR, else ../shared/conformance beside the
repository.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import fnmatch
import hashlib
import http.server
import importlib.util
import json
import os
import pathlib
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

import conformance_exceptions
import conformance_nodes
import conformance_proxies
import ports
import yaml
from runner.prerequisites import shared

ROOT = pathlib.Path(__file__).resolve().parent.parent
BIN = pathlib.Path(os.environ.get("IKADA_BIN_DIR") or ROOT / "target/debug")
# A group of cases that share a process is cut into pieces of this size, so that the workers stay
# busy until the end.
PIECE = 40
ATTEMPTS = 3
START_TIMEOUT = 30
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

seen = threading.local()  # the replies of the case that this thread runs
running = set()
running_lock = threading.Lock()
stopping = threading.Event()


def die(text):
    print("conformance: " + text, file=sys.stderr)
    sys.exit(2)


def load_runner(corpus):
    """the corpus's run.py as a module, with its HTTP calls recorded"""
    spec = importlib.util.spec_from_file_location("corpus_run", corpus / "run.py")
    run = importlib.util.module_from_spec(spec)
    sys.dont_write_bytecode = True
    # The corpus derives its loader from this one. libyaml's is several times as fast.
    yaml.SafeLoader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    spec.loader.exec_module(run)
    plain = run.http

    def http(method, url, *args, **kwargs):
        status, body = plain(method, url, *args, **kwargs)
        getattr(seen, "replies", []).append((method, status, url))
        return status, body

    run.http = http
    conformance_exceptions.install(run)
    compare_lookup_family(run)
    return run


def compare_lookup_family(run):
    """The corpus has `dnsLookupFamily` removed. Its proxies have IPv4 addresses, so a cluster with
    DNS names that lacks `V4_ONLY` is made to differ.
    """
    plain = run.envoyconfig

    def envoyconfig(answer):
        normalized = plain(answer)
        for name, cluster in (answer.get("xds") or {}).get(run.T_CLUSTER, {}).items():
            if cluster.get("type") == "STRICT_DNS" and cluster.get("dnsLookupFamily") != "V4_ONLY":
                normalized["xds"][run.T_CLUSTER][run.strings(name)]["dnsLookupFamily"] = (
                    cluster.get("dnsLookupFamily", "AUTO")
                )
        return normalized

    run.envoyconfig = envoyconfig


def environment(case, api_port, dp_port, peer_port, data):
    """of a control plane for a case; settings of the caller's shell do not leak in"""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("KUMA_", "IKADA_"))}
    mode = case.get("mode") or "zone"
    env["KUMA_MODE"] = "global" if mode == "global" else "zone"
    if mode != "global":
        env["KUMA_MULTIZONE_ZONE_NAME"] = case.get("zone") or "default"
    if mode == "zone-federated":
        # Nothing listens there: a federated zone works without its global.
        env["KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS"] = "grpcs://127.0.0.1:1"
    env.update(
        KUMA_API_SERVER_HTTP_PORT=str(api_port),
        KUMA_API_SERVER_HTTPS_ENABLED="false",
        KUMA_DP_SERVER_PORT=str(dp_port),
        KUMA_DIAGNOSTICS_SERVER_PORT="0",
        KUMA_MONITORING_ASSIGNMENT_SERVER_PORT="0",
        KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT="0",
        IKADA_RAFT_LISTEN=f"127.0.0.1:{peer_port}",
        IKADA_RAFT_NEW_CLUSTER="true",
        IKADA_DATA_DIR=str(data),
        RUST_BACKTRACE="1",
    )
    env.update(case.get("env") or {})
    return env


@contextlib.contextmanager
def recorded(path, body):
    """the address of a server that has one reply, at one path"""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            found = urllib.parse.urlsplit(self.path).path == path
            self.send_response(200 if found else 404)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body) if found else 0))
            self.end_headers()
            if found:
                self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Worker:
    """runs cases one after the other; keeps the control plane while the next case can use it"""

    def __init__(self, run, options, scratch):
        self.run = run
        self.options = options
        self.scratch = scratch
        worker = self

        class Cp(run.Cp):
            key = None
            data = None
            others = ()
            claimed = ()

            def launch(self, case, bundle):
                key = worker.key(case, bundle)
                conformance_nodes.end_case()
                if not (self.proc and self.key == key and self.proc.poll() is None):
                    self.stop_for_good()
                    self.insist(case, bundle)
                    if options.nodes > 1:
                        self.grow(case)
                    self.key = key
                    seen.replies = []
                nodes = [node.own for node in (self, *self.others)]
                self.api, self.dp = nodes[conformance_nodes.begin_case([api for api, _ in nodes])]

            def insist(self, case, bundle, joining=None):
                if not any(self.start(case, bundle, joining) for _ in range(ATTEMPTS)):
                    raise run.Fail("control plane did not start: " + self.last_words())

            def grow(self, case):
                self.others = [Cp(o) for _ in range(options.nodes - 1)]
                joining = conformance_nodes.invitation(
                    run, self.api, self.peer, ATTEMPTS * len(self.others)
                )
                for other in self.others:
                    other.insist(case, os.devnull, joining)
                conformance_nodes.await_votes(run, self.api, options.nodes)

            def start(self, case, bundle, joining=None):
                """False when the process ended at once, which a port taken in between explains"""
                api, dp, peer = claimed = [ports.free_port() for _ in range(3)]
                self.claimed = [*self.claimed, *claimed]
                self.data = tempfile.mkdtemp(dir=worker.scratch)
                self.log = os.path.join(self.data, "log")
                self.api = f"http://127.0.0.1:{api}"
                self.dp = f"https://127.0.0.1:{dp}"
                argv = [worker.options.cp, "run", "--api-only"]
                if bundle != os.devnull:
                    argv += ["--load", bundle]
                env = environment(case, api, dp, peer, os.path.join(self.data, "store")) | (
                    joining or {}
                )
                self.own = (self.api, self.dp)
                self.peer = env["IKADA_RAFT_LISTEN"]
                with open(self.log, "wb") as log:
                    self.proc = subprocess.Popen(
                        argv, env=env, stdout=log, stderr=log, stdin=subprocess.DEVNULL
                    )
                with running_lock:
                    running.add(self.proc)
                end = time.monotonic() + START_TIMEOUT
                while time.monotonic() < end and not stopping.is_set():
                    if self.proc.poll() is not None:
                        return False
                    try:
                        # Any other answer than 503 means that the bundle is loaded, and then that
                        # proxies are served too.
                        servers = (
                            [self.api] if case.get("mode") == "global" else [self.api, self.dp]
                        )
                        if all(run.http("GET", server + "/")[0] != 503 for server in servers):
                            return True
                    except OSError:
                        pass
                    time.sleep(0.05)
                raise run.Fail(
                    f"control plane not ready after {START_TIMEOUT} s: {self.last_words()}"
                )

            def last_words(self):
                try:
                    text = pathlib.Path(self.log).read_text(errors="replace").strip()
                except OSError:
                    return "no log"
                return " | ".join(text.split("\n")[-3:])[-400:] or "it said nothing"

            def stop(self):
                """called by run.py before every launch: the process stays"""

            def stop_for_good(self):
                for other in self.others:
                    other.stop_for_good()
                self.others = ()
                if self.proc:
                    # A member would wait to hand over to those that are gone.
                    self.proc.send_signal(signal.SIGKILL if options.nodes > 1 else signal.SIGTERM)
                    try:
                        self.proc.wait(5)
                    except subprocess.TimeoutExpired:
                        self.proc.kill()
                        self.proc.wait()
                    with running_lock:
                        running.discard(self.proc)
                if self.data and not worker.options.keep:
                    shutil.rmtree(self.data, ignore_errors=True)
                for port in self.claimed:
                    ports.release(port)
                self.claimed = ()
                self.proc = self.data = self.key = None

        o = argparse.Namespace(
            api=None,
            dp=None,
            mode="zone",
            zone="default",
            preload_cmd=None,
            launch_cmd="own",
            eval_cmd=shlex.quote(options.eval) + " {case}",
            start_timeout=START_TIMEOUT,
            timeout=30,
            proxies=False,
            no_diff=False,
            env_ok=False,
            relax=False,
            kumactl=options.kumactl,
        )
        self.built = set(
            subprocess.run(
                [options.eval, "--kinds"], capture_output=True, text=True, check=True
            ).stdout.split()
        )
        self.runner = run.Runner(o)
        self.runner.cp = Cp(o)

    def unbuilt_kinds(self, case):
        """kinds in the case's bundle that are not built: they are stored without their schema's
        defaults
        """
        if not case.get("resources"):
            return []
        documents = self.run.yload_all((pathlib.Path(case["_dir"]) / case["resources"]).read_text())
        return sorted({d.get("type", "") for d in documents} - self.built)

    @staticmethod
    def key(case, bundle):
        content = b"" if bundle == os.devnull else pathlib.Path(bundle).read_bytes()
        return (
            hashlib.sha256(content).hexdigest(),
            case.get("mode"),
            case.get("zone"),
            json.dumps(case.get("env") or {}, sort_keys=True),
        )

    def one(self, case):
        run = self.run
        seen.replies = []
        conformance_exceptions.begin(case["id"])
        try:
            if case["kind"] == "kumactl-response":
                self.inspection(case)
            elif case["kind"] == "rest" and case["drivable"] == "function":
                self.semantic_check(case)
            else:
                self.runner.run(self.prepared(case))
            result = "passed"
            message = conformance_exceptions.remark()
        except run.Skip as e:
            result = "skipped"
            message = str(e)
        except run.Fail as e:
            result = "failed"
            message = str(e)
        except Exception as e:  # noqa: BLE001 - a case must not end the run: whatever its reply made run.py stumble over is a failure of that case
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
            self.runner.cp.stop_for_good()
        return result, message

    def undo(self, case, status, url):
        """Deletes what a case of validation has created, which is much cheaper than a new process.
        Returns whether it is gone.
        """
        if status != 201 or not case["suite"].startswith("validation-") or self.options.nodes > 1:
            return False
        with contextlib.suppress(OSError):
            return self.run.http("DELETE", url)[0] == 200
        return False

    def semantic_check(self, case):
        """a valid body that the schema refuses first: the rules of its kind alone have to take it"""
        done = subprocess.run(
            [self.options.eval, case["_dir"]],
            check=False,
            capture_output=True,
            text=True,
            timeout=30,
        )
        if done.returncode or json.loads(done.stdout)["violations"]:
            raise self.run.Fail(done.stderr or done.stdout)

    def prepared(self, case):
        """kumactl's cases without resources want what run.py adds to those with some: the mesh"""
        if case["kind"] != "kumactl" or case.get("resources"):
            return case
        nothing = os.path.join(self.scratch, "nothing.yaml")
        pathlib.Path(nothing).touch()
        return dict(case, resources=nothing)

    def inspection(self, case):
        """a recorded reply has to be shown as kumactl shows it"""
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
                    raise run.Fail(f"exit {done.returncode}: {done.stderr or done.stdout}")
        difference = run.diff(
            (folder / case["expect"]).read_text().strip().split("\n"),
            done.stdout.strip().split("\n"),
        )
        if difference:
            raise run.Fail(difference)

    def piece(self, cases):
        out = []
        try:
            for case in cases:
                if stopping.is_set():
                    break
                out.append((case, *self.one(case)))
        finally:
            self.runner.cp.stop_for_good()
        return out


def resource_path(url):
    """the part of a path that names the kind, and what is asked of it: meshtimeouts,
    dataplanes/_rules
    """
    parts = urllib.parse.urlsplit(url).path.strip("/").split("/")
    if parts[0] == "meshes" and len(parts) > 2:
        parts = parts[2:]
    return "/".join(parts[:1] + [p for p in parts[1:] if p.startswith("_")])


def pieces(run, cases):
    """cases that can share a process together"""
    groups = collections.defaultdict(list)
    for c in cases:
        bundle = os.path.join(c["_dir"], c["resources"]) if c.get("resources") else os.devnull
        key = Worker.key(c, bundle) if c["kind"] == "rest" else c["kind"]
        groups[key].append(c)
    out = [g[i : i + PIECE] for g in groups.values() for i in range(0, len(g), PIECE)]
    return sorted(out, key=len, reverse=True)


def read_cases(run, corpus, options):
    cases = []
    for d, dirs, files in os.walk(corpus):
        dirs.sort()
        if "case.yaml" not in files:
            continue
        with open(os.path.join(d, "case.yaml"), encoding="utf-8") as f:
            c = run.yload(f)
        c["_dir"] = d
        if options.nodes == 1:
            cases += [c, *conformance_proxies.derived(c)]
        elif c["kind"] in ("rest", "kumactl") and not conformance_proxies.group_of(c):
            cases.append(c)

    def wanted(name, patterns):
        return not patterns or any(fnmatch.fnmatch(name, p) for p in patterns)

    return [c for c in cases if wanted(c["suite"], options.suite) and wanted(c["id"], options.case)]


def table(results, complete):
    columns = ("passed", "failed", "skipped", "left")
    rows = collections.defaultdict(collections.Counter)
    for case, result, _ in results:
        rows[case["suite"]][result] += 1
    total = collections.Counter()
    line = "%-28s" + " %7s" * len(columns) + "  %s"
    print((line % ("suite", *columns, "")).rstrip())
    for suite in sorted(rows):
        total.update(rows[suite])
        note = "complete" if suite in complete else ""
        print((line % (suite, *(rows[suite][c] for c in columns), note)).rstrip())
    print((line % ("total", *(total[c] for c in columns), "")).rstrip())
    return rows, total


def main():
    a = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    a.add_argument("--suite", action="append", default=[], metavar="GLOB")
    a.add_argument("--case", action="append", default=[], metavar="GLOB", help="<suite>/<case>")
    a.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 2, help="cases at a time [%(default)s]"
    )
    a.add_argument("--cp", default=str(BIN / "ikada-cp"), metavar="FILE", help="[%(default)s]")
    a.add_argument(
        "--eval", default=str(BIN / "conformance-eval"), metavar="FILE", help="[%(default)s]"
    )
    a.add_argument(
        "--kumactl",
        default=str(BIN / "ikadactl"),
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
        default=os.environ.get("IKADA_ENVOY") or str(ROOT / ".venv/envoy"),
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
        return conformance_proxies.inside(load_runner(corpus), corpus)
    for binary in (o.cp, o.eval, o.kumactl):
        if not os.access(binary, os.X_OK):
            die(f"{binary} is missing: cargo build --workspace")
    if o.jobs < 1:
        die("--jobs must be at least 1")
    run = load_runner(corpus)
    complete = tomllib.loads((ROOT / "tests/conformance.toml").read_text())["complete"]
    cases = read_cases(run, corpus, o)
    if not cases:
        die("no such cases")
    unknown = (
        []
        if o.suite or o.case or o.nodes > 1
        else sorted(set(complete) - {c["suite"] for c in cases})
    )
    if unknown:
        die("tests/conformance.toml names suites that the corpus lacks: " + ", ".join(unknown))

    for name in [n for n in os.environ if n.startswith(("IKADA_API_", "IKADACTL_"))]:
        del os.environ[name]  # settings of the caller's ikadactl
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    scratch = tempfile.mkdtemp(prefix="ikada-conformance-")
    if o.nodes > 1:
        conformance_nodes.spread_requests(run)
    results = []
    started = time.monotonic()
    pool = concurrent.futures.ThreadPoolExecutor(o.jobs)
    try:
        groups = collections.defaultdict(list)
        for case in cases:
            groups[conformance_proxies.group_of(case)].append(case)
        todo = [
            pool.submit(conformance_proxies.run_group, __file__, o, group, scratch)
            for name, group in groups.items()
            if name
        ]
        todo += [
            pool.submit(lambda p=p: Worker(run, o, scratch).piece(p))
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
        with running_lock:
            left_over = list(running)
        for proc in left_over:
            proc.kill()
            proc.wait()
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
        print(
            "requests to the API by node:", *(conformance_nodes.answered[n] for n in range(o.nodes))
        )
    print(f"{len(results)} cases in {time.monotonic() - started:.0f} s")
    if o.json:
        out = [
            {"id": c["id"], "result": r, "message": m}
            for c, r, m in sorted(results, key=lambda x: x[0]["id"])
        ]
        pathlib.Path(o.json).write_text(json.dumps(out, indent=1) + "\n")
    if why := conformance_proxies.obstacle(o.envoy):
        print(f"cases with proxies cannot run on this machine: {why}")
        if not os.environ.get("IKADA_NO_SKIPS"):
            complete = [
                s
                for s in complete
                if s not in (*conformance_proxies.SUITES, conformance_proxies.ACCEPTS)
            ]
    broken = [s for s in complete if s in rows and rows[s]["passed"] != sum(rows[s].values())]
    for suite in broken:
        print(f"{suite} is not complete any more")
    return 1 if total["failed"] or broken else 0


if __name__ == "__main__":
    sys.exit(main())
