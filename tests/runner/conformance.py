"""The jobs of `make conformance`, besides the Rust tests that read Kuma's data."""

import sys

from .jobs import Job
from .prerequisites import ROOT, shared

CORPUS = [sys.executable, "-m", "tests.conformance.corpus"]
MADS = [sys.executable, "-m", "tests.conformance.mads"]
JOBS = (
    Job("corpus", CORPUS, ROOT, estimate=(120, 130), timeout=1800, show_output=True),
    Job(
        "corpus api-crud, three nodes",
        [*CORPUS, "--nodes=3", "--suite=api-crud"],
        ROOT,
        estimate=(60, 30),
        show_output=True,
    ),
    Job(
        "Kubernetes cases",
        [
            sys.executable,
            str(shared("kubernetes-cases") / "run.py"),
            "--eval-cmd",
            "'{target}/debug/conformance-eval' {case}",
        ],
        ROOT,
        estimate=(15, 15),
        show_output=True,
    ),
    Job(
        "recorded differences",
        [sys.executable, "-m", "tests.conformance.differences"],
        ROOT,
        estimate=(10, 5),
    ),
    Job(
        "recorded legacy policies and gateways",
        [sys.executable, "-m", "tests.conformance.recordings"],
        ROOT,
        estimate=(70, 70),
    ),
    Job("recorded MADS", MADS, ROOT, estimate=(45, 4)),
)
# It also needs the firewall.
MADS_WITH_PROXIES = Job(
    "recorded MADS targets, real proxies", [*MADS, "--proxies"], ROOT, estimate=(20, 15)
)
