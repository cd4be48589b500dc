"""The packages and the commands of the Install page leave an installation that is fit for
production, and whose settings can be changed safely.
"""

import json

import pytest

from tests.system.harness.systemd import SystemdMachine

from .mesh import WEB, Mesh
from .site import Site

pytestmark = pytest.mark.sandbox

SETTINGS = "/etc/ikada/cp.d/change.yaml"
MOST_LINES_OF_A_START = 20


def main_process(node: SystemdMachine) -> str:
    return node.run("systemctl show --property MainPID --value ikada-cp")


@pytest.mark.scenario
class TestProduction:
    """These steps run in order."""

    def test_the_sidecars_run_the_packaged_envoy(self, mesh: Mesh) -> None:
        for machine in (mesh.web, mesh.app):
            owner = machine.run("dpkg --search $(readlink /proc/$(pidof envoy)/exe)")
            assert owner.startswith("ikada-envoy:")

    def test_a_backup_exists(self, site: Site, mesh: Mesh) -> None:
        node = mesh.nodes[0]
        node.wait_for(
            "ikadactl cluster snapshot verify $(ls /var/backups/ikada/*.ikada | tail -n 1)"
        )

    def test_check_passes_without_a_note(self, mesh: Mesh) -> None:
        for node in mesh.nodes:
            node.wait_for("ikadactl check")
            report = json.loads(node.run("ikadactl check -o json"))

            assert not [finding for check in report["checks"] for finding in check["findings"]]
            assert "notes" not in report, report["notes"]

    def test_a_new_user_cannot_write_on_any_node(self, mesh: Mesh) -> None:
        token = mesh.nodes[0].run("ikadactl generate user-token --name ann --valid-for 1h")
        url = "localhost:5681/meshes/default/meshtrafficpermissions/allow-mesh"
        curl = f"curl -s -o /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {token}'"

        for node in mesh.nodes:
            assert node.run(f"{curl} -X DELETE {url}") == "403", node.name
        mesh.nodes[0].run("ikadactl get meshtrafficpermission allow-mesh")

    def test_a_reload_applies_the_log_level_and_names_the_rest(self, mesh: Mesh) -> None:
        node = mesh.nodes[1]
        before = main_process(node)
        node.write(SETTINGS, "log: {level: debug}\ndiagnostics: {debugEndpoints: true}")

        node.run("systemctl reload ikada-cp")

        node.wait_for("journalctl --unit ikada-cp --priority debug..debug | grep DEBUG")
        node.wait_for("journalctl --unit ikada-cp | grep diagnostics.debugEndpoints | grep restart")
        assert main_process(node) == before

    def test_invalid_settings_leave_the_node_running(self, site: Site, mesh: Mesh) -> None:
        node = mesh.nodes[1]
        before = main_process(node)

        for invalid in ("mode: [", "dpServer: {port: none}"):
            node.write(SETTINGS, invalid)
            assert not node.succeeds("systemctl reload ikada-cp"), invalid
        node.wait_for(f"journalctl --unit ikada-cp --priority warning | grep {SETTINGS}")

        node.run(f"rm {SETTINGS}", "systemctl reload ikada-cp", "ikadactl get mesh default")
        assert main_process(node) == before

    def test_a_sidecars_start_logs_little_and_marks_its_warnings(self, mesh: Mesh) -> None:
        journal = "journalctl --identifier ikada-dp --unit ikada-dp@web --output cat"
        lines = mesh.web.run(journal).splitlines()
        warnings = [line for line in lines if "][warning][" in line or " WARN " in line]

        assert len(lines) <= MOST_LINES_OF_A_START, "\n".join(lines)
        assert sum("allow_custom_methods" in line for line in lines) == 1
        assert set(warnings) <= set(mesh.web.run(f"{journal} --priority warning").splitlines())

    def test_a_refused_dataplane_fails_the_reload_with_the_reason(
        self, site: Site, mesh: Mesh
    ) -> None:
        web = mesh.web
        with site.traffic(mesh.app, WEB):
            web.run("sed -i 's|kuma.io/service: web|kuma.io/service: shop|' /etc/ikada/dp/web.yaml")

            assert not web.succeeds("systemctl reload ikada-dp@web")

            errors = web.run("journalctl --unit ikada-dp@web --priority err")
            assert "has refused the new Envoy: authentication failed" in errors
