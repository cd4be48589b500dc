"""The commands and routes that need a row, and why some have none."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.system.harness import ROOT

from .feature import Feature

# `make docs` generates this page from the definition of the command line, and a test compares them.
COMMANDS_PAGE = ROOT / "docs/reference/cli.md"
GUI_SOURCES = ROOT / "crates/rest/gui/src"

WITH_FIXED_PATH = re.compile(
    r"""\b(?:api\.([A-Z]+)|useGet|useJson|getJson|getText|request)(?:<[^(]*>)?\(\s*["`](/[^"`]*)"""
)
# The path of a resource or a list of some kind, and what follows it.
BELOW_ANY_KIND = re.compile(r"\$\{(?:resourcePath|listPath)\([^)]*\)\}(/[\w/]+)")
# The pages in the archive of a proxy.
PAGE_OF_A_PROXY = re.compile(r'\.\w+": text\("(\w+)"')

SAME_AS_OTHER_POLICIES = "It runs the code of `inspect meshtimeout` for another kind."
NEEDS_KUBERNETES = "It needs a Kubernetes cluster in which Kuma runs."
CHANGES_MEMBERS = "It changes the members of a cluster, and reads no resource."
NEEDS_LOST_DATA = "It needs a global that has lost data, as the suite `disasters` has and times."
ASKS_ONE_ENVOY = "It passes on one page of an Envoy, as `inspect dataplane --type stats` does."
OTHER_POLICIES = """
    meshhttproute meshtcproute meshtls meshloadbalancingstrategy meshopa meshpassthrough meshtrace
    meshfaultinjection meshratelimit meshglobalratelimit meshhealthcheck meshcircuitbreaker
    meshmetric meshproxypatch circuit-breaker fault-injection healthcheck proxytemplate rate-limit
    retry timeout traffic-log traffic-permission traffic-route traffic-trace meshgatewayroute
    opa-policy
"""
WITHOUT_A_ROW = {
    **{f"inspect {kind}": SAME_AS_OTHER_POLICIES for kind in OTHER_POLICIES.split()},
    **{f"takeover {it}": NEEDS_KUBERNETES for it in ("preflight", "compare", "switch", "finish")},
    **{f"cluster {it}": CHANGES_MEMBERS for it in ("remove", "promote", "transfer-leader")},
    "cluster join-token revoke": "It deletes one token, as `token revoke` does.",
    "zone restore-global": NEEDS_LOST_DATA,
    "zone confirm": NEEDS_LOST_DATA,
    "inspect zoneingress": ASKS_ONE_ENVOY,
    "inspect zoneegress": ASKS_ONE_ENVOY,
    "POST /meshes/{mesh}/_send": "It needs a real sidecar. It plans its call as `_why` does.",
}


class GuiRoute(NamedTuple):
    """An empty method stands for any, and `…` for the path of any resource or list."""

    method: str
    path: str

    def __str__(self) -> str:
        return f"{self.method} {self.path}".strip()

    def is_called_by(self, feature: Feature) -> bool:
        method, target = feature.call.split()[:2]
        pattern = re.sub(r"\$?\{[^}]*\}", "[^/]+", self.path).replace("…", ".+")
        is_same_path = re.fullmatch(pattern, target.partition("?")[0])
        return self.method in ("", method) and bool(is_same_path)


def commands() -> set[str]:
    """Those that do something by themselves, and do not only group others."""
    sections = re.findall(
        r"^### ikadactl (.*?)$.*?^Usage: (.*?)$",
        COMMANDS_PAGE.read_text(),
        re.MULTILINE | re.DOTALL,
    )
    return {name for name, usage in sections if "<COMMAND>" not in usage}


def routes_in(source: str) -> Iterator[GuiRoute]:
    code = re.sub(r"^\s*(//|/?\*).*", "", source, flags=re.MULTILINE)
    for method, path in WITH_FIXED_PATH.findall(code):
        yield GuiRoute(method, path)
    for suffix in BELOW_ANY_KIND.findall(code):
        yield GuiRoute("", f"…{suffix}")
    for page in PAGE_OF_A_PROXY.findall(code):
        yield GuiRoute("", f"…/{page}")


def gui_routes() -> set[GuiRoute]:
    files = (it for it in GUI_SOURCES.rglob("*.ts*") if not {".test", ".d"} & set(it.suffixes))
    return {route for file in files for route in routes_in(file.read_text())}


def without_a_row(features: Iterable[Feature]) -> set[str]:
    missing = commands()
    known = sorted(missing, key=len, reverse=True)
    routes = gui_routes()
    for feature in features:
        if feature.is_route:
            routes = {route for route in routes if not route.is_called_by(feature)}
        else:
            missing.discard(next(it for it in known if f"{feature.call} ".startswith(f"{it} ")))
    return missing | set(map(str, routes))
