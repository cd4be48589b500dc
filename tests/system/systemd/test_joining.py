"""A machine joins and leaves under traffic. A join that fails or is killed leaves no trace."""

import json
from collections.abc import Iterator

import pytest

from tests.system.harness.systemd import SystemdMachine, in_parallel

from .load import APPLICATION, Client, start_application
from .mesh import WEB, apply_policy, shorten_drain, start_node_and_client
from .site import Site

pytestmark = pytest.mark.sandbox

JOIN = "ikada-dp join TOKEN --transparent-proxy --whole-machine --application-unit web"
DEFINITION = "/etc/ikada/dp/web.yaml"
STAGE = "/var/lib/ikada-dp/web/join-stage"
# Root reaches the control plane, and the sidecar's user does not.
FIREWALL = """
table inet filter {
  chain output {
    type filter hook output priority filter
    tcp dport 5678 meta skuid ikada-dp reject with tcp reset
  }
}
"""
UNTRACKED = """
table inet untracked {
  chain prerouting {
    type filter hook prerouting priority raw
    tcp dport 7070 notrack
  }
}
"""
# The command seems to start two hours later, so that every process is old to it.
LATER = """
awk '{$22 += 720000; print}' /proc/$$/stat > /run/later
mount --bind /run/later /proc/$$/stat
exec "$@"
"""
STATE = (
    "find /etc /var/lib -path '*ikada*' -not -path '/var/lib/dpkg/*' | sort",
    "find /etc -path '*ikada*' -type f -exec sha256sum {} + | sort",
    "systemctl list-units --all --type service --state loaded --no-legend 'ikada*'",
    "systemctl show --property Wants --property DropInPaths web | tr ' =' '\\n' | sort",
    "nft list tables | grep ikada | sort || true",
    "ip rule",
    "ip -brief address show lo",
)


def state(machine: SystemdMachine) -> str:
    """Everything that `join` may change."""
    return machine.run(*STATE)


def shared_processes(machine: SystemdMachine) -> str:
    """The processes that another workload's join or leave must not replace."""
    units = "ikada-dp-firewall ikada-dp-dns ikada-dp@web"
    envoys = "pgrep --parent $(systemctl show --property MainPID --value ikada-dp@web)"
    return machine.run(f"systemctl show --property MainPID {units}", envoys)


def block_new_sidecars(machine: SystemdMachine) -> None:
    """They need a new connection to a node, and the open ones stay."""
    machine.run("sed 's/tcp dport/ct state new &/' firewall.nft | nft -f -")


def block_commands(machine: SystemdMachine) -> None:
    """`join` and `leave` reach no node, and the sidecars do."""
    machine.run("sed 's/skuid ikada-dp/skuid root/' firewall.nft | nft -f -")


def make_strict(node: SystemdMachine, service: str) -> None:
    """The policy is called `change`."""
    apply_policy(node, "MeshTLS", service, {"rules": [{"default": {"mode": "Strict"}}]})


def wait_until_undone(machine: SystemdMachine) -> None:
    machine.wait_for(
        "test ! -e /etc/systemd/system/ikada-dp-undo.service",
        "test $(systemctl show --property MainPID --value ikada-dp-undo) = 0",
    )


def begin_a_join_that_hangs(site: Site, machine: SystemdMachine) -> None:
    machine.run("nft -f firewall.nft")
    site.command(machine, f"systemd-run --collect --unit joining {JOIN}")
    machine.wait_for("test $(systemctl show --property MainPID --value ikada-dp@web) != 0")


@pytest.fixture(scope="module")
def web(site: Site) -> SystemdMachine:
    """A machine beside a permissive mesh. The application on the node is outside the mesh."""
    node, app, machine = start_node_and_client(site, "web-1")
    site.install([], [machine])
    in_parallel(start_application, [node, app, machine])
    shorten_drain(machine, seconds=2)
    machine.write("firewall.nft", FIREWALL)
    machine.run("sync")

    mesh = json.loads(node.run("ikadactl get mesh default -o json"))
    mesh["mtls"]["backends"][0]["mode"] = "PERMISSIVE"
    node.write("mesh.json", json.dumps(mesh))
    node.run("ikadactl apply -f mesh.json --wait")
    site.command(node, "ikadactl enroll web --port 8080/http")
    return machine


@pytest.fixture(scope="module")
def join_shop(site: Site, web: SystemdMachine) -> str:
    """Starts a second application on the machine, and returns the command with which it joins."""
    web.write("/etc/systemd/system/shop.service", APPLICATION.replace("app.py", "app.py 9090"))
    web.run("systemctl start shop")
    token = site.network["cp-1"].run("ikadactl enroll shop --port 9090/http")
    return f"ikada-dp join {token} --transparent-proxy --application-unit shop"


@pytest.fixture(scope="module")
def untouched(web: SystemdMachine) -> str:
    return state(web)


@pytest.fixture(scope="module")
def clients(site: Site, web: SystemdMachine) -> list[Client]:
    """They call the machine, and call from it, both inside and outside the mesh."""
    others = [site.network["cp-1"], site.network["app-1"]]
    incoming = [Client(other, f"{web.address}:8080") for other in others]
    return incoming + [Client(web, f"{other.name}.example.org:8080") for other in others]


@pytest.fixture
def no_call_fails(site: Site, web: SystemdMachine, clients: list[Client]) -> Iterator[None]:
    application = web.run("systemctl show --property MainPID web")
    yield
    in_parallel(Client.wait_for_progress, clients)
    site.check_requests(clients)
    assert web.run("systemctl show --property MainPID web") == application


def test_a_join_that_loses_power_is_undone_at_the_boot(
    site: Site, web: SystemdMachine, untouched: str
) -> None:
    begin_a_join_that_hangs(site, web)

    web.cut_power()
    web.power_on()

    wait_until_undone(web)
    assert state(web) == untouched
    site.network["app-1"].wait_for(f"curl -sf {web.address}:8080")


@pytest.mark.usefixtures("no_call_fails")
@pytest.mark.scenario
class TestJoining:
    """These steps run in order."""

    def test_a_join_that_times_out_changes_nothing(
        self, site: Site, web: SystemdMachine, untouched: str
    ) -> None:
        web.run("nft -f firewall.nft")

        # Without --force, a slow verdict would end it before it has changed anything.
        failed = web.attempt(f"{JOIN} --timeout 5s --force".replace("TOKEN", site.token))

        assert failed.returncode == 1
        assert "the machine is as it was" in failed.stderr
        assert state(web) == untouched

    def test_a_killed_join_is_undone(self, site: Site, web: SystemdMachine, untouched: str) -> None:
        begin_a_join_that_hangs(site, web)

        web.run("systemctl kill --signal KILL joining")

        wait_until_undone(web)
        assert state(web) == untouched

    def test_a_join_that_would_lock_out_callers_names_them_and_changes_nothing(
        self, site: Site, web: SystemdMachine, untouched: str
    ) -> None:
        node = site.network["cp-1"]
        local = Client(web, "127.0.0.1:8080")
        make_strict(node, "web")

        join = f"ikada-dp join {site.token} --transparent-proxy --application-unit web"
        refused = web.attempt(join)

        local.stop()
        node.run("ikadactl delete meshtls change")
        assert refused.returncode == 1
        assert f"* {node.address} calls port 8080" in refused.stderr
        assert f"* {local.unit}.service calls port 8080 from 127.0.0.1" in refused.stderr
        assert site.network["app-1"].address not in refused.stderr.replace(",", " ").split()
        assert "`ikadactl adopt start web`" in refused.stderr
        assert state(web) == untouched

    def test_the_same_command_then_joins(self, site: Site, web: SystemdMachine) -> None:
        web.run("nft delete table inet filter")

        printed = site.command(web, f"{JOIN} --service-probe / 2>&1")

        assert "Warning" not in printed
        assert "scope: mesh" in web.run("cat /etc/ikada/redirect.yaml")
        site.network["app-1"].wait_for(f"curl -sf {WEB}")

    def test_only_this_sidecar_has_the_capability(self, web: SystemdMachine) -> None:
        show = "systemctl show --property AmbientCapabilities"

        assert "cap_net_raw" in web.run(f"{show} ikada-dp@web")
        assert "cap_net_raw" not in web.run(f"{show} ikada-dp@ingress")

    def test_a_second_join_keeps_what_it_is_not_told(self, site: Site, web: SystemdMachine) -> None:
        field = "  transparentProxying: {directAccessServices: [app]}"
        web.run(f"sed -i '/^networking:/a\\{field}' {DEFINITION}")
        edited = web.run(f"cat {DEFINITION}")
        sidecar = web.run("systemctl show --property MainPID ikada-dp@web")
        site.command(site.network["cp-1"], "ikadactl enroll web --port 8080")

        with site.traffic(site.network["app-1"], WEB):
            site.command(web, "ikada-dp join TOKEN")

        assert web.run(f"cat {DEFINITION}") == edited
        assert web.run("systemctl show --property MainPID ikada-dp@web") == sidecar
        assert "directAccessServices" in site.network["cp-1"].run(
            "ikadactl get dataplane web-1 -o json"
        )
        web.run("systemctl is-active ikada-dp-drain@web")

    def test_a_second_join_that_fails_leaves_the_sidecar_alone(
        self, site: Site, web: SystemdMachine
    ) -> None:
        before = state(web), web.run("pidof envoy")
        block_new_sidecars(web)

        failed = web.attempt(f"ikada-dp join {site.token} --service-probe tcp")

        web.run("nft delete table inet filter")
        assert "the machine is as it was" in failed.stderr
        assert (state(web), web.run("pidof envoy")) == before

    def test_a_second_join_adds_and_removes_a_port_and_is_undone_if_it_fails(
        self, site: Site, web: SystemdMachine
    ) -> None:
        node = site.network["cp-1"]
        web.run("systemd-run --collect --unit second python3 /mnt/guest/app.py 7171")
        web.wait_for("curl -sf localhost:7171")
        both = node.run("ikadactl enroll web --port 8080 --port 7171")
        first = node.run("ikadactl enroll web --port 8080")
        stage = "ikadactl get dataplane web-1 -o json | grep 'join-stage.*\"joined\"'"
        is_enrolled = "nft list set ip ikada inbound_ports | grep 7171"

        with site.traffic(site.network["app-1"], f"{web.address}:7171"):
            web.run(f"ikada-dp join {both}", is_enrolled)

            # The join is killed before its reload, and then after it.
            for steps in (["unlisting"], ["unlisting", "listing"]):
                web.run(
                    f"systemd-run --collect --unit joining ikada-dp join {first}",
                    *(f"until grep -s '^{it} 7171' {STAGE}; do sleep 0.05; done" for it in steps),
                    "systemctl kill --signal KILL joining",
                )
                wait_until_undone(web)
                web.wait_for(f"test ! -e {STAGE}")
                web.run(is_enrolled)
                node.wait_for(stage)

            web.run(f"ikada-dp join {first}")
            assert not web.succeeds(is_enrolled)
            node.run(stage)

    def test_a_second_workload_that_fails_or_is_killed_leaves_no_trace(
        self, site: Site, web: SystemdMachine, join_shop: str
    ) -> None:
        before = state(web), shared_processes(web)
        block_new_sidecars(web)

        failed = web.attempt(f"{join_shop} --timeout 5s")
        after_failure = state(web), shared_processes(web)
        web.run(f"systemd-run --collect --unit joining {join_shop}")
        web.wait_for("test $(systemctl show --property MainPID --value ikada-dp@shop) != 0")
        web.run("systemctl kill --signal KILL joining")
        wait_until_undone(web)

        web.run("nft delete table inet filter")
        assert "the machine is as it was" in failed.stderr
        assert after_failure == before
        assert (state(web), shared_processes(web)) == before

    def test_a_second_workload_has_its_own_ports_and_leaves_alone(
        self, site: Site, web: SystemdMachine, join_shop: str
    ) -> None:
        node = site.network["cp-1"]
        before = state(web), shared_processes(web)
        backend = {"type": "Prometheus", "prometheus": {"port": 5670}}
        apply_policy(node, "MeshMetric", "shop", {"default": {"backends": [backend]}})

        with site.traffic(site.network["app-1"], WEB):
            printed = web.run(f"{join_shop} 2>&1")
            repeated = web.run(f"{join_shop} 2>&1")
            site.network["app-1"].wait_for("curl -sf shop.svc.mesh.local:9090")
            node.wait_for(f"curl -sf {web.address}:15103/metrics | grep shop")
            sent = node.run("ikadactl why shop web --send")
            web.run("ikada-dp leave shop")

        assert "These processes call the mesh as shop: the unit shop.service." in printed
        assert "Nothing was changed." in repeated
        assert "REACHED" in sent
        assert (state(web), shared_processes(web)) == before

    def test_join_warns_if_it_is_not_told_the_owner_of_the_port(
        self, web: SystemdMachine, join_shop: str
    ) -> None:
        mistaken = join_shop.replace("--application-unit shop", "--user nobody")

        printed = web.run(f"{mistaken} 2>&1", "ikada-dp leave shop")

        assert "Port 9090 belongs to the unit shop.service" in printed

    def test_a_port_that_has_been_in_service_does_not_become_strict(
        self, site: Site, web: SystemdMachine, join_shop: str
    ) -> None:
        before = state(web)
        web.write("later.sh", LATER)
        make_strict(site.network["cp-1"], "shop")

        refused = web.attempt(f"unshare --mount sh -e later.sh {join_shop}")

        assert refused.returncode == 1
        assert "* any that calls port 9090 rarely" in refused.stderr
        assert "`ikadactl adopt start shop`" in refused.stderr
        assert state(web) == before

    def test_a_caller_whose_connection_has_closed_needs_a_permission(
        self, site: Site, web: SystemdMachine, join_shop: str
    ) -> None:
        node = site.network["cp-1"]
        call = f"curl -sf {web.address}:9090"
        before = state(web)
        node.run(call)

        refused = web.attempt(join_shop)

        assert f"* {node.address} calls port 9090" in refused.stderr
        assert state(web) == before

        site.command(node, f"ikadactl adopt allow shop {node.address} --port 9090")
        web.run(join_shop)

        node.run(call)

    def test_a_leave_without_a_verdict_changes_nothing(self, web: SystemdMachine) -> None:
        web.wait_for(f"curl -sf {web.address}:9090")
        before = state(web), shared_processes(web)
        block_commands(web)

        refused = web.attempt("ikada-dp leave web --timeout 2s")

        web.run("nft delete table inet filter")
        assert refused.returncode == 1
        assert "it is unknown whether the calls of web would fail" in refused.stderr
        assert "--force" in refused.stderr
        assert (state(web), shared_processes(web)) == before

    def test_a_leave_after_which_calls_would_fail_names_the_service_and_changes_nothing(
        self, web: SystemdMachine
    ) -> None:
        web.wait_for(f"curl -sf {web.address}:9090")
        before = state(web), shared_processes(web)

        refused = web.attempt("ikada-dp leave web")

        assert refused.returncode == 1
        assert "* shop at port 9090\nRun `ikadactl adopt start shop`" in refused.stderr
        assert (state(web), shared_processes(web)) == before
        assert not web.succeeds(f"test -e {STAGE}")
        web.run("ikada-dp leave shop")

    def test_a_new_port_is_refused_if_the_firewall_conflicts(
        self, site: Site, web: SystemdMachine
    ) -> None:
        before = state(web)
        token = site.network["cp-1"].run("ikadactl enroll web --port 8080 --port 7070")
        web.write("untracked.nft", UNTRACKED)
        web.run("nft -f untracked.nft")

        refused = web.attempt(f"ikada-dp join {token}")

        web.run("nft delete table inet untracked")
        assert "give --force" in refused.stderr
        assert state(web) == before

    def test_an_interrupted_leave_can_be_run_again(
        self, web: SystemdMachine, untouched: str
    ) -> None:
        block_commands(web)
        web.run("systemd-run --collect --unit leaving ikada-dp leave --force")
        web.wait_for("journalctl --unit leaving | grep 'Moving the traffic back'")
        web.attempt("systemctl kill --signal KILL leaving")
        web.wait_for("! systemctl is-active leaving")
        web.run("nft delete table inet filter")
        assert "Warning: it is unknown whether" in web.run("journalctl --unit leaving")

        web.run("ikada-dp leave")

        web.run("rmdir /etc/ikada/dp /etc/ikada")
        assert state(web) == untouched
