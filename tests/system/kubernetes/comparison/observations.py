"""What clients and operators see of the workloads. Each function runs in both namespaces.

Each also states what Kubernetes gives without a mesh, so that two equal failures cannot pass.
"""

import select
import socket
from collections.abc import Callable
from dataclasses import dataclass

from tests.system.harness import Json, wait_until
from tests.system.harness.kubelet import BUSYBOX
from tests.system.harness.kubernetes import HOST

from .differences import Difference
from .site import Failed, Site, failures, is_ready, process_of, socket_in, wget

# A change of readiness has this long to reach the clients.
SETTLING_SECONDS = 60


@dataclass(frozen=True)
class Observation:
    observe: Callable[[Site], object]
    without_mesh: object
    difference: Difference | None


# They run in this order. Those that change the workloads come last.
OBSERVATIONS: dict[str, Observation] = {}


def observation(
    without_mesh: object, difference: Difference | None = None
) -> Callable[[Callable[[Site], object]], None]:
    def add(observe: Callable[[Site], object]) -> None:
        OBSERVATIONS[observe.__name__] = Observation(observe, without_mesh, difference)

    return add


def workload(answer: str) -> str:
    """Removes the random part from the name of a Pod."""
    return "web" if answer.startswith("web-") else answer


def workloads(site: Site, url: str) -> list[str]:
    """Returns the workload of each Pod that answers."""
    return sorted(map(workload, site.answering(url)))


def settled(probe: Callable[[], object], before: object) -> object:
    """Waits until a value differs from what it was, and returns it."""

    def changed() -> list[object]:
        return [found for found in [probe()] if found != before]

    return wait_until(changed, f"it is no longer {before}", timeout=SETTLING_SECONDS)[0]


@observation(["db-0", "db-1"])
def a_stateful_set_forms_its_cluster(site: Site) -> object:
    site.wait_until_ready("db", 2)
    return [site.call(f"http://db-{member}.peers:8080") for member in range(2)]


@observation([["web", "web"]] * 2)
def a_cluster_ip_balances(site: Site) -> object:
    return [workloads(site, f"http://{name}") for name in ("web", "web-tcp")]


@observation([["web"]] * 2)
def session_affinity_keeps_the_pod(site: Site) -> object:
    return [workloads(site, f"http://{name}") for name in ("sticky", "sticky-tcp")]


@observation([["web", "web"]] * 2)
def traffic_policies_reach_the_pods_of_the_node(site: Site) -> object:
    return [workloads(site, f"http://{name}") for name in ("on-node", "nearby")]


@observation(["web", "web"])
def a_headless_service_has_the_target_port(site: Site) -> object:
    assert workload(site.call("http://headless:8080")) == "web"
    addresses = [pod["status"]["podIP"] for pod in site.pods("web")]
    return sorted(map(workload, {site.call(f"http://{address}:8080") for address in addresses}))


@observation(Failed.REFUSED, Difference.HEADLESS_PORT)
def a_headless_service_translates_no_port(site: Site) -> object:
    return workload(site.call("http://headless:80"))


@observation("probed")
def a_headless_service_needs_no_ports(site: Site) -> object:
    return site.call("http://portless:8080")


@observation("web", Difference.OTHER_PORTS)
def a_pod_has_ports_that_nothing_declares(site: Site) -> object:
    return workload(site.call("http://headless:9090"))


@observation("web")
def an_external_name_leads_to_its_service(site: Site) -> object:
    return workload(site.call("http://alias"))


@observation(["recorder", "recorder"])
def services_outside_the_mesh_answer(site: Site) -> object:
    return [site.call(f"http://{name}") for name in ("recorder", "manual")]


@observation(Failed.REFUSED, Difference.NO_ENDPOINTS)
def a_service_without_pods_fails(site: Site) -> object:
    return site.call("http://empty")


@observation("web")
def a_load_balancer_has_a_cluster_ip(site: Site) -> object:
    return workload(site.call("http://public"))


@observation("web", Difference.PLAIN_TEXT)
def a_node_port_and_external_addresses_lead_to_the_pods(site: Site) -> object:
    node_port = site.service("public")["ports"][0]["nodePort"]
    outcomes = {wget(BUSYBOX, "wget", "-qO-", f"http://{HOST}:{node_port}")}
    outcomes |= {site.call(f"http://{site.network}.{host}") for host in (1, 2)}
    return " or ".join(sorted(set(map(workload, outcomes))))


@observation("web", Difference.PLAIN_TEXT)
def a_pod_without_a_sidecar_calls(site: Site) -> object:
    return workload(site.call("http://web", caller="recorder"))


@observation("the client", Difference.SOURCE)
def a_server_sees_the_address_of_its_client(site: Site) -> object:
    address = site.call("http://web/cgi-bin/address").strip("[]").removeprefix("::ffff:")
    return "the client" if address == site.pod("client")["status"]["podIP"] else address


@observation(b"answer to question")
def udp_works(site: Site) -> object:
    servers = [socket_in(pod, socket.SOCK_DGRAM) for pod in site.pods("web")]
    with servers[0], servers[1], socket_in(site.pod("client"), socket.SOCK_DGRAM) as client:
        for server in servers:
            server.bind(("", 5353))
        client.settimeout(SETTLING_SECONDS)
        client.connect((site.service("web")["clusterIP"], 5300))
        client.send(b"question")
        for server in select.select(servers, [], [], SETTLING_SECONDS)[0]:
            question, sender = server.recvfrom(100)
            server.sendto(b"answer to " + question, sender)
        return client.recv(100)


def job_result(site: Site, name: str) -> object:
    """Returns the final condition, the exit code and the output."""
    path = f"/apis/batch/v1/namespaces/{site.namespace}/jobs/{name}"

    def ended() -> set[str]:
        conditions = site.api.get(path)["status"].get("conditions", [])
        return {one["type"] for one in conditions} & {"Complete", "Failed"}

    (condition,) = wait_until(ended, f"the Job {name} has ended")
    pod = site.pod(name)
    state = pod["status"]["containerStatuses"][0]["state"]
    log = f"{site.path}/pods/{pod['metadata']['name']}/log?container=app"
    output = site.api.open("GET", log).read().decode().strip()
    return condition, state["terminated"]["exitCode"], workload(output)


@observation(("Complete", 0, "db-0"))
def a_job_calls_at_once_and_completes(site: Site) -> object:
    return job_result(site, "report")


@observation(("Failed", 3, "failing"))
def a_job_fails_with_its_exit_code(site: Site) -> object:
    return job_result(site, "failing")


@observation(("Complete", 0, "web"))
def a_hardened_pod_runs_under_a_quota(site: Site) -> object:
    return job_result(site, "hardened")


@observation(["started", "stopping"])
def http_hooks_reach_the_application(site: Site) -> object:
    site.wait_until_ready("hooked", 1)
    site.api.delete(f"{site.path}/pods/hooked")
    wait_until(lambda: not site.pods("hooked"), "the Pod is gone")
    return site.call("http://recorder/records").split()


def remove_page(pod: Json, name: str) -> None:
    (process_of(pod) / "root/tmp/www" / name).unlink()


@observation({"db": {"db-0"}, "db-any": {"db-0", "db-1"}, "db-1.peers:8080": {"db-1"}})
def only_some_services_lead_to_a_member_that_is_not_ready(site: Site) -> object:
    remove_page(site.pods("db")[1], "ready")
    settled(lambda: site.answering("http://db"), {"db-0", "db-1"})
    return {host: site.answering(f"http://{host}") for host in ("db", "db-any", "db-1.peers:8080")}


@observation(Failed.REFUSED, Difference.NO_ENDPOINTS)
def the_readiness_probe_of_any_container_takes_a_pod_out(site: Site) -> object:
    assert site.call("http://probed") == "probed"
    remove_page(site.pod("probed"), "ready")
    return settled(lambda: site.call("http://probed"), "probed")


@observation([1, 0])
def a_liveness_probe_restarts_only_its_container(site: Site) -> object:
    def restarts() -> list[int]:
        return [one["restartCount"] for one in site.pod("probed")["status"]["containerStatuses"]]

    remove_page(site.pod("probed"), "alive")
    wait_until(lambda: any(restarts()) and is_ready(site.pod("probed")), "it has restarted")
    wait_until(lambda: site.call("http://probed") == "probed", "it answers again")
    return restarts()


@observation({"Pods": 4, "failures": {}})
def a_rolling_update_fails_no_call(site: Site) -> object:
    with site.traffic("client", "web", "web-tcp", "sticky") as outcomes:
        site.roll("web", {"version": "2"})
    failed = failures(outcomes)
    return {"Pods": len(outcomes) - len(failed), "failures": failed}
