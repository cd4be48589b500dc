"""A machine with its own network, host name and system folders, on the bridge of a sandbox.

It has no systemd, which would cost too much CPU time. `init` and `join` start background processes,
and the folder `guest` has stand-ins for `systemctl` and `scp`.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import ENVOY, HUB, TIMEOUT, Failure, Process, attempt, ip, wait_until
from tests.system.harness.sandbox import require_sandbox

GUEST = Path(__file__).with_name("guest")
# All machines share a few cores, which must not cause elections. New clusters skip the wait that
# grows with these timeouts.
SLOW_RAFT = {
    "IKADA_RAFT_PROFILE": "custom",
    "IKADA_RAFT_HEARTBEAT": "500ms",
    "IKADA_RAFT_ELECTION_MIN": "4s",
    "IKADA_RAFT_ELECTION_MAX": "5s",
    "IKADA_RAFT_PROPOSAL_DEADLINE": "15s",
    "IKADA_RAFT_NEW_CLUSTER": "true",
}
# The logs are in the home folder, so that they outlast the machine.
BOOT = """
set -e
hostname "$1"
for folder in /run /dev/shm /var/lib /var/backups; do mount -t tmpfs tmpfs $folder; done
mkdir -p /run/etc/upper /run/etc/work log
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work overlay /etc
# A sidecar confirms no new key that it has saved to a tmpfs.
mkdir -p /run/dp/lower /run/dp/upper /run/dp/work /var/lib/ikada-dp
mount -t overlay -o lowerdir=/run/dp/lower,upperdir=/run/dp/upper,workdir=/run/dp/work \
    overlay /var/lib/ikada-dp
rm -rf /etc/ikada /etc/hosts /etc/resolv.conf
touch /etc/resolv.conf
ln -s "$2" /etc/hosts
mount --bind log /var/log
exec sleep infinity
"""


class Network:
    """The bridge, and the names below example.org that all machines resolve."""

    def __init__(self, folder: Path) -> None:
        require_sandbox()
        self.folder = folder
        self.hosts_file = folder / "hosts"
        self.addresses = {"localhost": "127.0.0.1"}
        self.last_number = 1
        ip(
            "link add hub address 02:00:00:00:00:01 up type bridge",
            f"address add {HUB}/24 dev hub",
        )

    def new_address(self) -> str:
        self.last_number += 1
        return f"{HUB.rpartition('.')[0]}.{self.last_number}"

    def publish(self, name: str, address: str) -> None:
        """Lets NAME.example.org lead to this address from now on."""
        self.addresses[f"{name}.example.org"] = address
        draft = self.hosts_file.with_suffix(".new")
        draft.write_text("".join(f"{to} {known}\n" for known, to in self.addresses.items()))
        draft.replace(self.hosts_file)


class Host(Process):
    """The process only keeps the namespaces. `programs` is the folder with its release of Ikada."""

    def __init__(self, network: Network, name: str, programs: Path) -> None:
        unshare = ["unshare", "--net", "--uts", "--mount"]
        super().__init__(network.folder, name, *unshare, "sh", "-c", BOOT, "-", name)
        self.command.append(network.hosts_file)
        self.programs = programs
        self.address = network.new_address()
        network.publish(name, self.address)

        self.launch()
        program = Path(f"/proc/{self.pid}/comm")
        self.wait_while_running(lambda: program.read_text() == "sleep\n", f"{name} has booted")
        ip(f"link add {name} master hub up type veth peer name eth0 netns {self.pid}")
        self.run(
            "ip link set lo up; ip link set eth0 up\n"
            f"ip address add {self.address}/24 dev eth0; ip route add default via {HUB}"
        )

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs shell commands as root in the home folder, until one fails."""
        variables = {
            "PATH": f"{GUEST}:{self.programs}:{os.environ['PATH']}",
            "HOME": self.home,
            # With a root, `init` and `join` do without systemd.
            "IKADA_ROOT": "/",
            "KUMA_DATAPLANE_RUNTIME_BINARY_PATH": ENVOY,
            "KUMA_DATAPLANE_RUNTIME_CONCURRENCY": 1,
            "KUMA_DATAPLANE_DRAIN_TIME": "5s",
        }
        variables |= SLOW_RAFT
        enter = ["nsenter", "--net", "--uts", "--mount", f"--target={self.pid}"]
        env = ["env", "-i", f"--chdir={self.home}"]
        env += [f"{name}={value}" for name, value in variables.items()]
        return attempt(*enter, *env, "bash", "-e", "-c", script, timeout=2 * TIMEOUT)

    def run(self, script: str) -> str:
        """Returns the standard output, or raises a `Failure`."""
        done = self.attempt(script)
        if done.returncode:
            raise Failure(f"{self.name}: {script}: {done.stdout}{done.stderr}")
        return done.stdout

    def wait_for(self, script: str) -> None:
        wait_until(lambda: self.run(script) is not None, "the command succeeds", interval=0.5)

    def path(self, absolute: str) -> Path:
        """Returns where the test finds a file of this machine."""
        return Path(f"/proc/{self.pid}/root{absolute}")

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Makes this thread create its sockets on the machine."""
        with open("/proc/thread-self/ns/net") as before, open(f"/proc/{self.pid}/ns/net") as own:
            os.setns(own)
            try:
                yield
            finally:
                os.setns(before)

    def cut_power(self) -> None:
        """The machine falls silent, and its programs end. Its files stay."""
        ip(f"link set {self.name} nomaster")
        own = os.readlink(f"/proc/{self.pid}/ns/uts")
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(process / "ns/uts") == own and int(process.name) != self.pid:
                    os.kill(int(process.name), signal.SIGKILL)

    def power_on(self) -> None:
        """Brings the network back, and starts nothing."""
        ip(f"link set {self.name} master hub")

    def last_lines(self, count: int = 15) -> str:
        """Returns the end of the logs of Ikada's programs, without Envoy's lines."""
        logs = [self.log, *self.home.glob("log/*.log")]
        lines = [line for log in logs for line in log.read_text(errors="replace").splitlines()]
        own = [line for line in lines if not line.startswith("[")]
        return "".join(f"  {line[:400]}\n" for line in own[-count:])
