"""A workload reboots while it is called, and while its application calls another service."""

import pytest

from tests.system.harness.systemd import SystemdMachine

from .load import Client, start_application
from .mesh import WEB, join, start_node_and_client
from .site import Site

pytestmark = pytest.mark.sandbox

CALLS = "/var/log/calls"
# The application calls the mesh as its first step, all the time, and as its last step.
CALLING = """
[Service]
ExecStartPre=+/usr/local/bin/call start
ExecStartPost=+/bin/sh -c 'while /usr/local/bin/call running; do sleep 0.2; done &'
ExecStop=+/usr/local/bin/call stop
ExecStopPost=+/usr/local/bin/call stopped
"""
CALL = f"""#!/bin/sh
trap "" TERM
echo "$1 $(curl -sS --max-time 20 -X POST app.svc.mesh.local:8080 2>&1)" >> {CALLS}
"""
DROP_IN = "/etc/systemd/system/web.service.d/ikada-dp-web.conf"


@pytest.fixture(scope="module")
def web(site: Site) -> SystemdMachine:
    """One of two instances of the service."""
    node, app, *instances = start_node_and_client(site, "web-1", "web-2")
    start_application(app, "app")
    site.install([], instances)
    for machine in instances:
        start_application(machine)
    join(site, node, "web", *instances, flags="--application-unit web")
    return instances[0]


@pytest.mark.scenario
class TestOrdering:
    """These steps run in order."""

    def test_no_call_fails_in_either_direction(self, site: Site, web: SystemdMachine) -> None:
        app = site.network["app-1"]
        web.wait_for("curl -sf app.svc.mesh.local:8080")
        web.write("/usr/local/bin/call", CALL)
        web.write("/etc/systemd/system/web.service.d/calling.conf", CALLING)
        web.run("chmod +x /usr/local/bin/call", "systemctl daemon-reload", "systemctl restart web")
        app.wait_for(f"curl -sf {WEB} | grep web-1")
        web.run(f": > {CALLS}")
        clients = [Client(app, WEB, posts=True) for _ in range(3)]

        web.reboot()
        app.wait_for(f"curl -sf {WEB} | grep web-1")

        for client in clients:
            client.stop()
        site.check_requests(clients)
        moments = ("start", "running", "stop", "stopped")
        calls = web.run(f"cat {CALLS}").splitlines()
        assert set(calls) == {f"{moment} hello from app-1" for moment in moments}
        print(f"The application has made {len(calls)} calls")

    def test_the_sidecar_has_drained_once_and_first(self, web: SystemdMachine) -> None:
        events = "draining the inbounds|draining connections|Stopping web|the proxy has stopped"
        found = web.run(f"journalctl --output cat | grep -oE '{events}'").splitlines()

        assert found[-3:] == ["draining the inbounds", "Stopping web", "the proxy has stopped"]

    def test_neither_unit_restarts_the_other(self, web: SystemdMachine) -> None:
        envoy = web.run("pidof envoy")
        web.run("systemctl restart web")
        assert web.run("pidof envoy") == envoy

        application = web.run("systemctl show --property MainPID web")
        web.run("systemctl kill --signal KILL ikada-dp@web")
        web.wait_for(f"test $(pidof envoy) != {envoy}", "systemctl is-active ikada-dp@web")
        assert web.run("systemctl show --property MainPID web") == application
        web.run("systemctl is-active ikada-dp-drain@web")

    def test_a_unit_that_cannot_be_ordered_is_rejected(
        self, site: Site, web: SystemdMachine
    ) -> None:
        early = "[Unit]\nBefore=ikada-dp@web.service\n[Service]\nExecStart=/bin/true"
        web.write("/etc/systemd/system/early.service", early)
        web.run("systemctl daemon-reload")
        join = f"ikada-dp join {site.token} --transparent-proxy"

        assert "has Before=" in web.attempt(f"{join} --application-unit early").stderr
        assert "has no unit" in web.attempt(f"{join} --application-unit missing").stderr
        assert "Nothing was changed." in web.run(f"{join} 2>&1")
        assert web.succeeds(f"test -f {DROP_IN}")

    def test_leaving_removes_only_its_own_drop_in(self, web: SystemdMachine) -> None:
        web.run("ikada-dp leave")

        assert web.run("ls /etc/systemd/system/web.service.d") == "calling.conf"
        assert not web.run("systemctl list-units --type service --no-legend 'ikada*'")
        web.run("systemctl is-active web")
