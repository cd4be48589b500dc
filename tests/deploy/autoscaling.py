"""Runs the page on autoscaling groups. cloud-init reads a seed on each machine's disk, and the
network leads nowhere else.
"""

import json
import re
from collections.abc import Callable

import manual
from bed import Bed
from lifecycle import WEB, registered, start_small
from load import no_plain_answers, start_application
from machines import Machine, at_once, expect, until
from manual import ROOT

PAGE = "docs/operate/autoscaling.md"
MACHINES = 50
AT_A_TIME = 5
SEED = "var/lib/cloud/seed/nocloud"
# cloud-init needs more CPU than all the rest of a machine's life. So the first machines run all of
# it, and the others only what the page uses.
LEAN = {
    "etc/cloud/cloud.cfg.d/99-lean.cfg": "cloud_init_modules: [write-files, set_hostname]\ncloud_final_modules: [scripts-per-boot]",
    **{
        f"etc/systemd/system/{unit}.service.d/off.conf": "[Unit]\nConditionPathExists=/nonexistent"
        for unit in ("cloud-init-local", "cloud-config", "ssh")
    },
}


def run(bed: Bed) -> None:
    node, app, [image] = start_small(bed, "image-1")
    call = (app, WEB)
    with bed.phase("build the image, and create the token"):
        start_application(image)
        image.run("rm /etc/cloud/cloud-init.disabled")
        # The system has no locales, and other kinds of keys take long to create.
        image.write(
            "/etc/cloud/cloud.cfg.d/99-small.cfg", "locale: false\nssh_genkeytypes: [ed25519]"
        )
        bed.follow(PAGE, "Build the image")
        image.shut_down()
        bed.follow(PAGE, "Create the group")
    [snippet] = re.findall(
        r"```yaml\n(.*?)```", manual.sections(ROOT / PAGE)["Create the group"], re.DOTALL
    )
    user_data = snippet.replace("TOKEN", bed.token)
    names = (f"vm-{number}" for number in range(1, MACHINES + 1))

    def launch(files: dict[str, str]) -> list[Machine]:
        machines = [bed.network.copy(image, next(names)) for _ in range(AT_A_TIME)]
        for machine in machines:
            identity = f"instance-id: i-{machine.number}\nlocal-hostname: {machine.name}"
            machine.put_at_boot(
                files | {f"{SEED}/user-data": user_data, f"{SEED}/meta-data": identity}
            )
        return machines

    def enter(machine: Machine) -> None:
        with no_plain_answers(machine):
            machine.power_on()
            machine.wait_for("systemctl --quiet is-active cloud-final")
            result = json.loads(machine.run("cat /run/cloud-init/result.json"))["v1"]
            expect(
                "DataSourceNoCloud" in result["datasource"] and not result["errors"],
                f"cloud-init has this result on {machine.name}: {result}",
            )
            app.wait_for(
                f"(curl -s --max-time 2 '{WEB}/[1-12]' || true) | grep -x 'hello from {machine.name}'"
            )

    def expect_only(machines: list[Machine]) -> None:
        wanted = {"app-1": app.address} | {
            f"web-{machine.name}": machine.address for machine in machines
        }
        until(f"exactly these are registered: {wanted}", lambda: registered(node) == wanted)

    def meanwhile(*groups: tuple[Callable[[Machine], None], list[Machine]]) -> None:
        at_once(
            lambda job: job[0](job[1]),
            [(action, machine) for action, machines in groups for machine in machines],
        )

    with bed.phase("the first machines join"):
        at_once(enter, first := launch({}))
        first[0].run("cloud-init schema --config-file /var/lib/cloud/instance/user-data.txt")
        expect(
            bed.follow(PAGE, "Verify").count("Online") == AT_A_TIME + 1, "a machine is not online"
        )
    steady = first[:1]
    pool = first[1:3]
    leaving = first[3:]
    with bed.phase("two machines stop, and wait in the warm pool", call):
        at_once(Machine.shut_down, pool)
        expect_only(steady + leaving)
    with bed.phase(
        f"{MACHINES - AT_A_TIME} more machines come and go, {AT_A_TIME} at a time", call
    ):
        for _ in range(MACHINES // AT_A_TIME - 1):
            meanwhile((enter, coming := launch(LEAN)), (Machine.terminate, leaving))
            leaving = coming
        expect_only(steady + leaving)
    with bed.phase("the warm pool starts, one machine with a new address", call):
        pool[0].address = "192.0.2.250"
        at_once(enter, pool)
        expect_only(steady + pool + leaving)
    with bed.phase("five machines lose power, and are cleaned up", call, may_fail=True):
        at_once(Machine.cut_power, leaving)
        expect_only(steady + pool)
    with bed.phase("the node restarts with a short idle timeout", call):
        node.run(
            "echo KUMA_METRICS_DATAPLANE_IDLE_TIMEOUT=20s >> /etc/ikada/cp.env; systemctl restart ikada-cp; sync"
        )
        node.wait_for("test $(ikadactl inspect dataplanes | grep -c Online) = 4")
    with bed.phase(
        "a machine loses power together with the node, and is cleaned up", call, may_fail=True
    ):
        at_once(Machine.cut_power, [node, pool[0]])
        node.power_on()
        node.wait_for("systemctl --quiet is-active ikada-cp")
        expect_only(steady + pool[1:])
    with bed.phase("the others serve", call):
        expect(
            len(node.run("ikadactl inspect dataplanes").splitlines()) == 4,
            "something is left of the machines that went",
        )
