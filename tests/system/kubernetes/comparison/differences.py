"""What a strict mesh changes. Each is a row of a table in the manual, or is not tolerated."""

import re
from enum import StrEnum

from tests.system.harness import ROOT

from .site import Failed

PAGE = "docs/kubernetes/workloads.md"


class Difference(StrEnum):
    SOURCE = "Source address"
    PLAIN_TEXT = "Calls without mTLS"
    OTHER_PORTS = "Other ports"
    HEADLESS_PORT = "Port of a headless Service"
    NO_ENDPOINTS = "No endpoints"
    LEAVING = "Leaving the mesh"

    def in_mesh(self) -> str:
        """Returns what is seen in the mesh."""
        listed = re.findall(r"^\| \*\*(.+?)\*\* \|", (ROOT / PAGE).read_text(), re.MULTILINE)
        assert self in listed, f"{PAGE} does not list the difference '{self}'"
        return IN_MESH[self]


IN_MESH = {
    Difference.SOURCE: "127.0.0.6",
    Difference.PLAIN_TEXT: Failed.CLOSED,
    Difference.OTHER_PORTS: Failed.CLOSED,
    Difference.HEADLESS_PORT: "web",
    Difference.NO_ENDPOINTS: Failed.UNAVAILABLE,
    Difference.LEAVING: Failed.UNAVAILABLE,
}
