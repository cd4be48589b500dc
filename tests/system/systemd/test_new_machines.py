"""Restores a zone of a global on a new machine, as the manual says."""

import pytest

from .mesh import join, wait_for_streams
from .site import BACKUP, Site

pytestmark = pytest.mark.sandbox


def test_the_proxy_and_the_global_accept_the_restored_zone(site: Site) -> None:
    center, old, new, web = site.network.add("global-1", "cp-1", "new-1", "web-1")
    site.install([center, old, new], [web])
    site.network.publish("cp-1", [old])
    site.command(center, "ikada-cp init --global")
    site.command(center, "ikadactl enroll --zone east")
    site.command(old, "ikada-cp init TOKEN --advertise cp-1.example.org")
    join(site, old, "web", web)
    site.follow(BACKUP, "Take a backup")
    old.run("scp backup.ikada new-1:")
    old.shut_down()

    site.network.withdraw("cp-1")
    site.network.publish("cp-1", [new])
    site.follow(BACKUP, "Restore on new machines", {"new-1": [new]})
    new.wait_for("ikadactl zone status --check")
    center.wait_for("ikadactl inspect zones | grep Online")
    wait_for_streams(new, 1)
