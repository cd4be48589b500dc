"""Compares Ikada with Kuma's test data, and with recordings of Kuma.

Run these from the repository's root, as in `python -m tests.conformance.corpus --help`:

    corpus              The cases from Kuma's own tests
    differences         Recorded answers to inputs on which the two once differed
    recordings          Recorded configuration for legacy policies, gateways and metrics
    mads                Recorded exchanges with Prometheus
    recorded_requests   Recorded requests, through real proxies

exceptions.yaml lists where Ikada differs on purpose. The Rust crate in eval/ evaluates the cases
that are pure functions.
"""

import yaml  # type: ignore[import-untyped]

# `safe_load` and the corpus's own loader use this one. libyaml's is several times as fast.
yaml.SafeLoader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
