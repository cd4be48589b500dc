"""Each disaster, its procedure from the manual, and what must hold afterwards."""

import contextlib
import json
import re
import time
from collections.abc import Iterator
from datetime import datetime

from tests.system.harness import wait_until

from . import stolen_keys
from .calls import ALLOWED, Observer, RetiredAddress, statuses
from .host import Host
from .site import (
    APPLICATION_PORT,
    INGRESS_PORT,
    WEB_PORTS,
    Site,
    apply,
    in_parallel,
    read_steps,
    shortened,
)

CLUSTER_PAGE = "docs/operate/cluster.md"
BACKUP_PAGE = "docs/operate/backup.md"
COMPROMISE_PAGE = "docs/security/compromise.md"
REPLACE_NODE = f"{CLUSTER_PAGE}#Add, replace or remove a node"
RECOVER = f"{BACKUP_PAGE}#Recover from quorum loss"
TAKE_BACKUP = f"{BACKUP_PAGE}#Take a backup"
TEST_BACKUP = f"{BACKUP_PAGE}#Copy and test backups"
RESTORE = f"{BACKUP_PAGE}#Restore on new machines"
STOLEN_WORKLOAD = f"{COMPROMISE_PAGE}#A workload's machine"
STOLEN_BACKUP = f"{COMPROMISE_PAGE}#A node, a backup or an administrator's token"

# The operator comes after sidecars have noticed the loss, and have reached their longest backoff.
REACTION_SECONDS = 25
# The certificates of `init --production`, and how long they must outlast the control plane.
CERTIFICATE_HOURS = 120
WEEKEND_HOURS = 60


@contextlib.contextmanager
def procedure(name: str, observer: Observer) -> Iterator[None]:
    """Measures the commands, and the time until a change of a permission takes effect again."""
    began = time.monotonic()
    yield
    commands = time.monotonic() - began

    observer.change_permission()
    total = time.monotonic() - began
    print(f"MEASURED {name}: {commands:.0f} s of commands, {total:.0f} s until policies apply")

    for nodes in observer.site.clusters:
        observer.site.wait_until_healthy(nodes)
    observer.assert_nothing_went_wrong()


def as_manual_nodes(nodes: list[Host], prefix: str = "cp") -> dict[str, Host]:
    return {f"{prefix}-{number}": node for number, node in enumerate(nodes, 1)}


def lose_leader(nodes: list[Host], lost: Host) -> None:
    nodes[0].wait_for(
        f"ikadactl cluster status | grep 'Leader:.*({lost.name}' || "
        f"{{ ikadactl cluster transfer-leader {lost.name}; false; }}"
    )
    lost.cut_power()
    nodes.remove(lost)


def replace_node(site: Site, nodes: list[Host], lost: Host) -> None:
    new = site.add(lost.name.rpartition("-")[0])
    nodes.append(new)
    site.follow(read_steps(REPLACE_NODE), {"cp-1": nodes[0], "cp-3": lost, "cp-4": new})


def replaced_node(site: Site, observer: Observer) -> None:
    lost = site.east[-1]
    lose_leader(site.east, lost)

    with procedure("a replaced node", observer):
        replace_node(site, site.east, lost)


def lost_quorum(site: Site, observer: Observer) -> None:
    for node in site.east[1:]:
        node.cut_power()
    time.sleep(REACTION_SECONDS)
    for node in site.east[1:]:
        node.power_on()

    with procedure("a lost quorum", observer):
        site.follow(read_steps(RECOVER))


def replace_east_proxies(site: Site, observer: Observer) -> None:
    """Retires the server and the ingress of east, after new ones have joined."""
    node = site.east[0]
    [old_web, old_ingress] = [site.east_web, site.east_ingress]
    site.east_web = site.add("web")
    site.east_ingress = site.add("edge")
    site.join_sidecar("east", site.east_web)
    site.join_ingress(node, site.east_ingress)
    site.west[0].wait_for(
        f"ikadactl get zone-ingresses -o json | grep -F '\"{site.east_ingress.address}\"'"
    )

    in_parallel(
        lambda: old_web.run("systemctl stop ikada-dp@web"),
        lambda: old_ingress.run("systemctl stop ikada-dp@ingress"),
    )
    node.wait_for(f"ikadactl get dataplanes > list; ! grep {old_web.name} list")
    site.west[0].wait_for(
        f"ikadactl get zone-ingresses -o json > list; ! grep -F '\"{old_ingress.address}\"' list"
    )
    # Both deletions reach the clients meanwhile.
    observer.assert_nothing_went_wrong()
    site.retired_proxies += [old_web.name, f"ingress-{old_ingress.name}"]
    observer.retired.append(RetiredAddress(old_web, APPLICATION_PORT))
    observer.retired.append(RetiredAddress(old_ingress, INGRESS_PORT))


def restore_on_new_machines(site: Site, observer: Observer, nodes: list[Host], name: str) -> None:
    """The backup has proxies that no longer run, and lacks those that take all calls now."""
    old = as_manual_nodes(nodes)
    site.follow(read_steps(TAKE_BACKUP), old)
    spare = site.add("spare")
    nodes[0].run(f"scp backup.ikada {spare.name}:")
    site.follow(read_steps(TEST_BACKUP), {"new-1": spare})

    replace_east_proxies(site, observer)
    for node in nodes:
        node.cut_power()
    time.sleep(REACTION_SECONDS)

    new = [site.add("new") for _ in nodes]
    nodes[0].run(f"scp backup.ikada {new[0].name}:")
    site.network.publish(nodes[0].name, new[0].address)
    nodes[:] = new

    with procedure(name, observer):
        site.follow(read_steps(RESTORE), old | as_manual_nodes(new, "new"))


def restored_zone(site: Site, observer: Observer) -> None:
    restore_on_new_machines(site, observer, site.east, "a zone on new machines")

    # The zone's state reaches the others again.
    canary = site.add("canary")
    site.join_sidecar("east", canary)
    site.global_nodes[0].wait_for(f"ikadactl get dataplanes | grep {canary.name}")
    canary.cut_power()
    site.retired_proxies.append(canary.name)
    site.east[0].wait_for(f"ikadactl delete dataplane {canary.name}")
    observer.assert_nothing_went_wrong()


def restored_global(site: Site, observer: Observer) -> None:
    restore_on_new_machines(site, observer, site.global_nodes, "a global on new machines")


def stolen_workload(site: Site, observer: Observer) -> None:
    """The machine is not cut off, as if the thief had copied its credentials to another one."""
    thief = site.add("app")
    printed = site.join_sidecar("east", thief, calls=WEB_PORTS)
    [token_id] = set(re.findall(r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", printed))
    wait_until(lambda: set(statuses(thief)) == {ALLOWED}, "the stolen workload may call")

    with procedure("a stolen workload", observer):
        site.follow(read_steps(STOLEN_WORKLOAD), ID=token_id, NAME=thief.name)

    for _ in range(3):
        assert ALLOWED not in statuses(thief)
    assert thief.name not in site.east[0].run("ikadactl get dataplanes")
    thief.cut_power()


def stolen_backup(site: Site, observer: Observer) -> None:
    loot = stolen_keys.steal(site)
    # Nothing tells these from machines that reboot, so the operator names them.
    skipped = "".join(f" --skip {name},east/{name}" for name in site.retired_proxies)
    with_skipped = {"rotate --cluster": f"rotate --cluster{skipped}"}

    with procedure("a stolen backup", observer):
        site.follow(read_steps(STOLEN_BACKUP), None, **with_skipped)
        for user in observer.users:
            user.get_token()

    stolen_keys.assert_all_are_rejected(site, loot)
    observer.assert_nothing_went_wrong()


def grown_global(site: Site, observer: Observer) -> None:
    """The zones were enrolled when the global had only the node that it now loses."""
    nodes = site.global_nodes
    first = nodes[0]
    *join, _ = read_steps(REPLACE_NODE)
    for _ in range(2):
        nodes.append(site.add("global"))
        printed = site.follow(join, {"cp-1": first, "cp-4": nodes[-1]})
    site.wait_until_healthy(nodes)

    assert "zone east" not in printed
    if site.old_programs:
        assert "zone west" in printed
        site.enroll_zone("west", site.west[0])
    observer.change_permission()
    lose_leader(nodes, first)

    with procedure("a global without its first node", observer):
        replace_node(site, nodes, first)


def set_certificate_lifetime(site: Site, lifetime: str) -> None:
    center = site.global_nodes[0]
    mesh = json.loads(center.run("ikadactl get mesh default -o json"))
    for backend in mesh["mtls"]["backends"]:
        backend["dpCert"] = {"rotation": {"expiration": lifetime}}
    apply(center, mesh)


def remaining_lifetimes(*zones: list[Host]) -> list[float]:
    """Returns the seconds for which the certificate of each sidecar is still valid."""
    listed = [nodes[0].run("ikadactl inspect dataplanes -o json") for nodes in zones]
    insights = [item["dataplaneInsight"] for text in listed for item in json.loads(text)["items"]]
    ends = [insight["mTLS"]["certificateExpirationTime"] for insight in insights]
    return [datetime.fromisoformat(end).timestamp() - time.time() for end in ends]


def weekend_without_nodes(site: Site, observer: Observer) -> None:
    lifetime = shortened(CERTIFICATE_HOURS)
    weekend = shortened(WEEKEND_HOURS)
    zones = [site.east, site.west]
    set_certificate_lifetime(site, f"{lifetime}s")
    wait_until(lambda: max(remaining_lifetimes(*zones)) <= lifetime, "all certificates are short")

    # Whenever the weekend begins, each certificate must outlast it.
    least = float(lifetime)
    end = time.monotonic() + 0.65 * lifetime
    while time.monotonic() < end:
        least = min(least, *remaining_lifetimes(site.east))
        time.sleep(2)

    for node in site.global_nodes + site.east + site.west:
        node.cut_power()
    time.sleep(weekend)

    with procedure("a weekend without nodes", observer):
        for node in site.global_nodes + site.east + site.west:
            node.power_on()
            node.run("systemctl start ikada-cp --no-block")
        site.wait_until_healthy(site.global_nodes)

    assert least >= weekend, f"a certificate was not renewed {least:.0f} s before its end"
    set_certificate_lifetime(site, "24h")
    wait_until(lambda: min(remaining_lifetimes(*zones)) > lifetime, "all certificates are long")
