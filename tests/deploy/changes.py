"""Changes machines under a running mesh: a reload fails, a disk is cloned, an address changes, and
lost nodes return.
"""

import json
import uuid

import manual
from bed import Bed
from lifecycle import WEB, apply, registered, start
from load import start_application
from machines import GATEWAY, Machine, at_once, expect, until
from manual import ROOT

APP = "app.svc.mesh.local:8080"
CRASHING_ENVOY = '#!/bin/sh\ncase "$*" in *--version* | *validate*) exec /usr/local/bin/envoy.good "$@" ;; esac\nexit 1'
# Envoy rejects a listener with this filter, and keeps the one that it has.
REJECTED_FILTER = {
    "name": "envoy.filters.http.lua",
    "typedConfig": {
        "@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua",
        "defaultSourceCode": {"inlineString": "not Lua"},
    },
}


def fail_to_reload(bed: Bed, node: Machine, web: Machine, app: Machine) -> None:
    serving = web.run("pidof envoy")

    def reload_fails() -> None:
        expect(not web.succeeds("systemctl reload ikada-dp@web"), "the reload succeeded")
        web.run(
            f"kill -0 {serving}; systemctl is-active ikada-dp@web; curl -sf localhost:9902/ready"
        )

    with bed.phase("a reload fails, because the new Envoy crashes", (app, WEB)):
        web.run("mv /usr/local/bin/envoy{,.good}")
        web.write("/usr/local/bin/envoy", CRASHING_ENVOY)
        web.run("chmod 755 /usr/local/bin/envoy")
        reload_fails()
        web.run("mv /usr/local/bin/envoy{.good,}")
    with bed.phase("a reload fails, because Envoy rejects a listener", (app, WEB)):
        change = {
            "httpFilter": {
                "operation": "AddFirst",
                "match": {"origin": "inbound"},
                "value": json.dumps(REJECTED_FILTER),
            }
        }
        apply(node, "MeshProxyPatch", "web", {"default": {"appendModifications": [change]}})
        web.wait_for("journalctl --unit ikada-dp@web | grep -i 'script load error'")
        reload_fails()
    with bed.phase("the reload succeeds without the patch", (app, WEB)):
        node.run("ikadactl delete meshproxypatch change")
        bed.type(web, "systemctl reload ikada-dp@web")
        expect(web.run("pidof envoy") != serving, "the reload started no new Envoy")


def clone(bed: Bed, node: Machine, web: Machine, app: Machine) -> list[Machine]:
    with bed.phase(
        "boot two clones of an enrolled machine, one with its host name and machine id", (app, WEB)
    ):
        clones = renamed, _ = [bed.network.copy(web, name) for name in ("renamed", "identical")]
        renamed.put_at_boot({"etc/hostname": renamed.name, "etc/machine-id": uuid.uuid4().hex})
        at_once(Machine.power_on, clones)
        addresses = sorted(machine.address for machine in [app, web, *clones])
        until(
            "each clone is a proxy of its own",
            lambda: sorted(registered(node).values()) == addresses,
        )
        expect(registered(node)["web-1"] == web.address, "a clone has the name of the original")
        node.wait_for("test $(ikadactl inspect dataplanes | grep -c Online) = 4")
        app.wait_for(f"for _ in $(seq 9); do curl -s {WEB}; done | grep renamed")
    return list(clones)


def change_address(bed: Bed, node: Machine, web: Machine, app: Machine) -> None:
    # Connections of the old address cannot survive, so this phase only counts its failed requests.
    with bed.phase("the server and the client get new addresses", (app, WEB), may_fail=True):
        for machine, address in ((web, "192.0.2.201"), (app, "192.0.2.202")):
            machine.run(
                f"ip address del {machine.address}/24 dev eth0; ip address add {address}/24 dev eth0; ip route add default via {GATEWAY}"
            )
            machine.address = address
        until(
            "the new addresses are registered",
            lambda: registered(node) == {"web-1": web.address, "app-1": app.address},
        )
        app.wait_for(f"for _ in $(seq 10); do curl -sf --max-time 5 {WEB}; done")


def return_after_a_recovery(bed: Bed, nodes: list[Machine], web: Machine, app: Machine) -> None:
    survivor, *lost = nodes
    stop, _, recover, enroll, join = manual.steps(
        ROOT / "docs/operate/backup.md", "Recover from quorum loss"
    )
    is_denied = f"test $(curl -s --max-time 10 -o /dev/null -w '%{{http_code}}' {APP}) = 403"

    def follow(machine: Machine, *steps: manual.Step) -> None:
        for command in (command for step in steps for command in step.commands):
            bed.type(machine, command)

    with bed.phase(
        "two nodes lose power, and the third is recovered and denies a call", (app, WEB)
    ):
        start_application(app)
        web.wait_for(f"curl -sf --max-time 10 {APP}")
        at_once(Machine.cut_power, lost)
        follow(survivor, stop, recover)
        apply(
            survivor,
            "MeshTrafficPermission",
            "app",
            {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]},
        )
        web.wait_for(is_denied)
    with bed.phase("the lost nodes return while their successor is stopped", (app, WEB)):
        survivor.run("systemctl stop ikada-cp")
        at_once(Machine.power_on, lost)
        # The two have a quorum and the old permission, so only the sidecars can refuse them.
        app.wait_for("journalctl --unit ikada-dp@app | grep 'was replaced by the cluster'")
        web.run(f"for _ in $(seq 20); do {is_denied}; sleep 0.5; done")
    with bed.phase("they meet their successor, stop, and join it", (app, WEB)):
        survivor.run("systemctl start ikada-cp")
        for node in lost:
            node.wait_for(
                "systemctl is-failed ikada-cp; journalctl --unit ikada-cp | grep 'was replaced by the cluster'"
            )
        follow(survivor, enroll)
        for node in lost:
            follow(node, stop, join)
        bed.wait_until_healthy(nodes)
        survivor.wait_for("test $(ikadactl inspect dataplanes | grep -c Online) = 2")
        web.run(is_denied)


def run(bed: Bed) -> None:
    nodes, web, app = start(bed)
    fail_to_reload(bed, nodes[0], web, app)
    clones = clone(bed, nodes[0], web, app)
    with bed.phase("the clones shut down", (app, WEB)):
        at_once(Machine.terminate, clones)
    change_address(bed, nodes[0], web, app)
    return_after_a_recovery(bed, nodes, web, app)
