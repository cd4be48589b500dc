"""A step writes nothing after an operator's mistake."""

from pathlib import Path

import pytest

from tests.system.harness import Zones, dataplane, inbound, installed_mesh, wait_until

from .mesh import SERVICE, permission

pytestmark = [pytest.mark.sandbox, pytest.mark.short]


def test_steps_refuse_mistakes(folder: Path, zones: Zones) -> None:
    home = zones.global_cp
    east = zones.zones["east"]
    allowed = permission("web", "web", {SERVICE: "cart"})
    home.apply(installed_mesh(), allowed)
    east.apply(dataplane("web-1", "127.0.0.2", [inbound("web", 8080)]))
    wait_until(lambda: home.get("/meshes/default/dataplanes")["items"], "the global has the proxy")
    steps = ["convert", "--steps", folder / "steps"]
    impatient = [*steps, "--wait", "--timeout=1s"]
    assert "Plan the steps on the global" in east.ctl_exiting(1, *steps)
    assert "cannot read" in home.ctl_exiting(1, *steps, "--step=1")
    home.ctl(*steps)
    assert "is not empty" in home.ctl_exiting(1, *steps)
    assert "has the steps 1 to" in home.ctl_exiting(1, *steps, "--step=0")
    assert "keep their order" in home.ctl_exiting(1, *steps, "--step=2")
    assert "is for zone east" in zones.zones["west"].ctl_exiting(1, *steps, "--step=1")

    # The proxy has not got its file.
    assert "Dataplane default/web-1" in east.ctl_exiting(1, *impatient, "--step=1")
    assert "step 1 has not ended" in home.ctl_exiting(1, *steps, "--step=2")
    east.ctl("apply", "-f", folder / "steps/step-1")
    east.ctl(*steps, "--step=1")

    # Somebody has edited a policy that the step replaces.
    timeout = home.get("/meshes/default/meshtimeouts/mesh-timeout-all-default")
    home.apply(timeout | {"spec": {"to": timeout["spec"]["to"]}})
    assert "has changed since the plan" in home.ctl_exiting(1, *steps, "--step=2")
    home.apply(timeout)
    home.ctl(*steps, "--step=2")
    east.ctl(*steps, "--step=3")

    # The plan would allow the ID of a client that has lost its permission.
    home.apply(permission("web", "web", {SERVICE: "shop"}))
    assert "a permission that has changed" in home.ctl_exiting(1, *impatient, "--step=4")
    assert home.get("/meshes/default/meshtrafficpermissions")["total"] == 1

    zones.zones["west"].stop()
    unplanned = ["convert", "--steps", folder / "other"]
    wait_until(lambda: "Offline" in home.ctl("inspect", "zones"), "the zone is offline")
    assert "Zone west has been offline" in home.ctl_exiting(1, *unplanned)
