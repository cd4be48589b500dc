"""Runs the manual's section on autoscaling groups.

cloud-init reads a seed on each machine's disk, and the network leads nowhere else.
"""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.harness import (
    ROOT,
)
from tests.system.harness.systemd import (
    SystemdMachine,
    in_parallel,
)
from tests.system.harness.waiting import TIMEOUT

from . import manual
from .load import no_plain_answers, start_application
from .mesh import (
    WEB,
    start_node_and_client,
    wait_until_online,
    wait_until_registered,
)
from .site import Site

pytestmark = pytest.mark.sandbox

PAGE = "docs/mesh/workload.md"
MACHINES = 50
AT_A_TIME = 5
# When most instances of a service die together, their Dataplanes stay for this long.
REPLACEMENT_SECONDS = 900
SEED = "var/lib/cloud/seed/nocloud"
# cloud-init needs more CPU than all the rest of a machine's life. So the first machines run all of
# it, and the others only what the page uses.
LEAN = {
    "etc/cloud/cloud.cfg.d/99-lean.cfg": (
        "cloud_init_modules: [write-files, set_hostname]\ncloud_final_modules: [scripts-per-boot]"
    ),
    **{
        f"etc/systemd/system/{unit}.service.d/off.conf": "[Unit]\nConditionPathExists=/nonexistent"
        for unit in ("cloud-init-local", "cloud-config", "ssh")
    },
}


class Group:
    """An autoscaling group of the service `web`, with its image and its token."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.node, self.app, self.image = start_node_and_client(site, "image-1")
        start_application(self.image)
        self.image.run("rm /etc/cloud/cloud-init.disabled")
        # The system has no locales, and other kinds of keys take long to create.
        self.image.write(
            "/etc/cloud/cloud.cfg.d/99-small.cfg", "locale: false\nssh_genkeytypes: [ed25519]"
        )
        site.follow(PAGE, "Build the image")
        self.image.shut_down()
        site.follow(PAGE, "Create the group")
        section = manual.sections(ROOT / PAGE)["Create the group"]
        [snippet] = re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)
        self.user_data = snippet.replace("TOKEN", site.token)
        self.names = (f"vm-{number}" for number in range(1, MACHINES + 1))
        # These machines run throughout, stop and start again, and are the next to be replaced.
        self.steady: list[SystemdMachine] = []
        self.warm_pool: list[SystemdMachine] = []
        self.leaving: list[SystemdMachine] = []

    def create_machines(self, files: dict[str, str]) -> list[SystemdMachine]:
        machines = [self.site.network.copy(self.image, next(self.names)) for _ in range(AT_A_TIME)]
        for machine in machines:
            identity = f"instance-id: i-{machine.number}\nlocal-hostname: {machine.name}"
            seed = {f"{SEED}/user-data": self.user_data, f"{SEED}/meta-data": identity}
            machine.put_at_boot(files | seed)
        return machines

    def boot(self, machine: SystemdMachine) -> None:
        """Returns when the machine serves through the mesh. It must never answer without mTLS."""
        with no_plain_answers(machine):
            machine.power_on()
            machine.wait_for("systemctl --quiet is-active cloud-final")
            result = json.loads(machine.run("cat /run/cloud-init/result.json"))["v1"]
            assert "DataSourceNoCloud" in result["datasource"], machine.name
            assert not result["errors"], machine.name
            calls = f"(curl -s --max-time 2 '{WEB}/[1-12]' || true)"
            self.app.wait_for(f"{calls} | grep -x 'hello from {machine.name}'")

    def wait_for_members(self, machines: list[SystemdMachine], timeout: float = TIMEOUT) -> None:
        members = {f"web-{machine.name}": machine.address for machine in machines}
        wait_until_registered(self.node, members | {"app-1": self.app.address}, timeout)


@pytest.fixture(scope="module")
def group(site: Site) -> Group:
    return Group(site)


@pytest.mark.scenario
class TestAutoscaling:
    """These steps run in order."""

    def test_the_first_machines_join(self, site: Site, group: Group) -> None:
        first = group.create_machines({})
        in_parallel(group.boot, first)
        first[0].run("cloud-init schema --config-file /var/lib/cloud/instance/user-data.txt")
        assert site.follow(PAGE, "Verify the group").count("Online") == AT_A_TIME + 1
        group.steady = first[:1]
        group.warm_pool = first[1:3]
        group.leaving = first[3:]

    def test_machines_that_stop_for_the_warm_pool_deregister(
        self, site: Site, group: Group
    ) -> None:
        with site.traffic(group.app, WEB):
            in_parallel(SystemdMachine.shut_down, group.warm_pool)
            group.wait_for_members(group.steady + group.leaving)

    def test_many_machines_come_and_go(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB), ThreadPoolExecutor(1) as pool:
            for _ in range(MACHINES // AT_A_TIME - 1):
                coming = group.create_machines(LEAN)
                booting = pool.submit(in_parallel, group.boot, coming)
                in_parallel(SystemdMachine.terminate, group.leaving)
                booting.result()
                group.leaving = coming
            group.wait_for_members(group.steady + group.leaving)

    def test_the_warm_pool_starts_with_one_new_address(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB):
            group.warm_pool[0].address = "192.0.2.250"
            in_parallel(group.boot, group.warm_pool)
            group.wait_for_members(group.steady + group.warm_pool + group.leaving)

    def test_machines_that_lose_power_are_removed(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB, may_fail=True):
            in_parallel(SystemdMachine.cut_power, group.leaving)
            group.wait_for_members(group.steady + group.warm_pool, REPLACEMENT_SECONDS + TIMEOUT)

    def test_the_node_restarts_with_a_short_idle_timeout(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB):
            group.node.run(
                "echo KUMA_METRICS_DATAPLANE_IDLE_TIMEOUT=20s >> /etc/ikada/cp.env",
                "systemctl restart ikada-cp",
                "sync",
            )
            wait_until_online(group.node, proxies=4)

    def test_a_machine_that_dies_with_the_node_is_removed(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB, may_fail=True):
            in_parallel(SystemdMachine.cut_power, [group.node, group.warm_pool[0]])
            group.node.power_on()
            group.node.wait_for("systemctl --quiet is-active ikada-cp")
            group.wait_for_members(group.steady + group.warm_pool[1:])

    def test_only_the_remaining_machines_are_listed(self, site: Site, group: Group) -> None:
        with site.traffic(group.app, WEB):
            assert len(group.node.run("ikadactl inspect dataplanes").splitlines()) == 4
