"""No allowed call fails, no denied one passes, and a limited user stays limited.

The tests of a class share one mesh, which each leaves as healthy as it has found it.
"""

from pathlib import Path

import pytest

from . import procedures
from .calls import Observer
from .site import Site


class Procedures:
    @pytest.fixture(scope="class")
    def observer(self, site: Site) -> Observer:
        site.start()
        return Observer(site)

    def test_a_replaced_node(self, site: Site, observer: Observer) -> None:
        procedures.replaced_node(site, observer)

    def test_a_lost_quorum(self, site: Site, observer: Observer) -> None:
        procedures.lost_quorum(site, observer)

    def test_a_restored_zone(self, site: Site, observer: Observer) -> None:
        procedures.restored_zone(site, observer)

    def test_a_restored_global(self, site: Site, observer: Observer) -> None:
        procedures.restored_global(site, observer)

    def test_a_stolen_workload(self, site: Site, observer: Observer) -> None:
        procedures.stolen_workload(site, observer)

    def test_a_grown_global_loses_its_first_node(self, site: Site, observer: Observer) -> None:
        procedures.grown_global(site, observer)

    def test_a_weekend_without_nodes(self, site: Site, observer: Observer) -> None:
        procedures.weekend_without_nodes(site, observer)

    def test_a_stolen_backup(self, site: Site, observer: Observer) -> None:
        procedures.stolen_backup(site, observer)


@pytest.mark.sandbox(renew_after_failure=True)
class TestThisRelease(Procedures):
    @pytest.fixture(scope="class")
    def site(self, folder: Path) -> Site:
        return Site(folder)


@pytest.mark.sandbox(renew_after_failure=True)
class TestWithLastRelease(Procedures):
    """The zone west, its proxies, and a sidecar of east are of the last release."""

    @pytest.fixture(scope="class")
    def site(self, folder: Path, old_programs: Path) -> Site:
        return Site(folder, old_programs)
