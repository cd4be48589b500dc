"""Machines that run systemd as their first process, on a network with a DNS server and ssh.

Each is a container of systemd-nspawn. Its root is the Debian image, with its own ext4 disk laid
over it, so that it can lose unsynced writes. They need root and a sandbox, whose end removes
everything but empty cgroups.
"""

import fcntl
import os
import signal
import struct
import subprocess
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .cgroups import remove_cgroups
from .process import Process
from .programs import attempt, ip, run
from .sandbox import require_sandbox
from .waiting import TIMEOUT, Failure, wait_until

DOMAIN = "example.org"
GATEWAY = "192.0.2.1"
# The two addresses of the router in front of the machines that are behind NAT.
NAT_PUBLIC_ADDRESS = "192.0.2.2"
NAT_GATEWAY = "10.0.0.1"
NAT_RULES = f"""
table ip router {{
  chain forwarded_ports {{ type nat hook prerouting priority dstnat; }}
  chain outgoing {{
    type nat hook postrouting priority srcnat
    ip saddr 10.0.0.0/24 oifname "switch" snat to {NAT_PUBLIC_ADDRESS}
  }}
  chain dropped_state {{ type filter hook forward priority filter; }}
  chain incoming {{
    type filter hook forward priority filter
    ct status dnat accept
    iifname "switch" oifname "private" ct state new drop
  }}
}}
"""
# Each poll starts processes on a machine, so the usual first pauses would be too short.
POLL_INTERVAL = 0.5
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_LOG_FLUSH = 2

# The disk is mounted only in the machine's own namespace. Any other copy of the mount would keep a
# dead file system alive. Container engines need the system calls in the last line.
BOOT = """\
set -e
echo $$ > "$CGROUP/cgroup.procs"
mount -o loop disk.img disk
mount -t overlay -o "lowerdir=$IMAGE,upperdir=disk/upper,workdir=disk/work" overlay root
[ ! -d at-boot ] || { cp -r at-boot/. root/; sync -f root; rm -r at-boot; }
exec systemd-nspawn --quiet --boot --directory "$PWD/root" --machine "$NAME" --register=no \
  --keep-unit --link-journal=no --console=pipe --network-namespace-path "/run/netns/$NAME" \
  --capability=CAP_NET_ADMIN,CAP_NET_RAW --resolv-conf=off --timezone=off --bind-ro "$FILES:/mnt" \
  --system-call-filter="@keyring bpf"
"""
# Runs a script on a machine, whether or not its network works.
ENTER = """\
#!/bin/sh
read -r first < "{cgroup}/$1/payload/init.scope/cgroup.procs" || exit 255
exec nsenter --target "$first" --mount --uts --ipc --net --pid --cgroup \\
  env -i -C /root HOME=/root LANG=C.UTF-8 \\
  PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin bash -euo pipefail -c "$2"
"""
# The cipher needs the least CPU for the packages that Ansible copies.
SSH_OPTIONS = """\
User root
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
KexAlgorithms curve25519-sha256
Ciphers aes128-gcm@openssh.com
"""


def in_parallel[T](action: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(action, items))


class SystemdMachine:
    def __init__(self, network: Network, name: str, number: int, behind_nat: bool = False) -> None:
        self.network = network
        self.name = name
        self.number = number
        self.address = f"10.0.0.{number}" if behind_nat else f"192.0.2.{number}"
        self.bridge = "private" if behind_nat else "switch"
        self.gateway = NAT_GATEWAY if behind_nat else GATEWAY
        self.home = network.home / name
        self.cgroup = network.cgroup / name
        variables = [
            f"CGROUP={self.cgroup}",
            f"NAME={name}",
            f"IMAGE={network.image}",
            f"FILES={network.files}",
            f"PATH={os.environ['PATH']}",
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1",
            # The machine may change the settings of its own network stack, and no others.
            "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network",
        ]
        boot = ["env", "-i", *variables, "unshare", "--mount", "sh", "-c", BOOT]
        self.container = Process(network.home, name, *boot)
        for folder in ("disk", "root"):
            (self.home / folder).mkdir()

    def has_power(self) -> bool:
        return self.container.child is not None

    def format(self) -> None:
        """Gives the machine a new disk."""
        key = self.network.key
        manager = f"[Manager]\nDefaultEnvironment={self.network.variables}"
        files = {
            "etc/hostname": self.name,
            "etc/hosts": "127.0.0.1 localhost\n::1 localhost",
            "etc/machine-id": uuid.uuid4().hex,
            "etc/resolv.conf": f"search {DOMAIN}\nnameserver {GATEWAY}",
            "root/.ssh/authorized_keys": key.with_suffix(".pub").read_text(),
            "root/.ssh/id_ed25519": key.read_text(),
            "root/.ssh/config": SSH_OPTIONS,
            "etc/systemd/system.conf.d/test.conf": manager,
        }
        for folder in ("seed/work", "seed/upper/etc/systemd/system.conf.d", "seed/upper/root/.ssh"):
            (self.home / folder).mkdir(parents=True, exist_ok=True)
        for path, text in files.items():
            (self.home / "seed/upper" / path).write_text(text.strip() + "\n")
        (self.home / "seed/upper/root/.ssh/id_ed25519").chmod(0o600)
        (self.home / "disk.img").unlink(missing_ok=True)
        lazily = "lazy_journal_init=1,assume_storage_prezeroed=1"
        run("mkfs.ext4", "-q", "-E", lazily, "-d", "seed", "disk.img", "8G", cwd=self.home)

    def put_at_boot(self, files: dict[str, str]) -> None:
        """Writes files to the disk before the next boot, as a cloud does."""
        for path, text in files.items():
            file = self.home / "at-boot" / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text.strip() + "\n")

    def power_on(self) -> None:
        """Boots with a new network stack, which has no firewall rules, and returns when
        multi-user.target is reached.
        """
        name = self.name
        ip(
            f"netns add {name}",
            f"link add port{self.number} up master {self.bridge} "
            f"type veth peer name eth0 netns {name}",
            f"-n {name} link set eth0 address 02:00:00:00:00:{self.number:02x} up",
            f"-n {name} address add {self.address}/24 dev eth0",
            f"-n {name} route add default via {self.gateway}",
        )
        self.cgroup.mkdir(parents=True)
        self.container.launch()

        def has_booted() -> bool:
            assert self.container.is_running(), f"{name} did not boot"
            return self.succeeds("systemctl --quiet is-active multi-user.target")

        wait_until(has_booted, f"{name} has reached multi-user.target", interval=POLL_INTERVAL)

    def cut_power(self) -> None:
        """Stops the machine at once. Its disk loses whatever was not synced."""
        if not self.has_power():
            return
        if self.container.is_running():
            # The other machines must see silence, and not the resets of dying processes.
            ip(f"link set port{self.number} down")
            (self.cgroup / "cgroup.freeze").write_text("1")
            disk = os.open(f"/proc/{self.container.pid}/cwd/disk", os.O_RDONLY)
            fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_LOG_FLUSH))
            os.close(disk)
        (self.cgroup / "cgroup.kill").write_text("1")
        self.container.kill()
        events = self.cgroup / "cgroup.events"
        wait_until(lambda: "populated 0" in events.read_text(), f"{self.name} has no processes")
        wait_until(
            lambda: not run("losetup", "--associated", self.home / "disk.img"),
            f"the disk of {self.name} is released",
        )
        remove_cgroups(self.cgroup)
        ip(f"link delete port{self.number}", f"netns delete {self.name}")

    def shut_down(self) -> None:
        assert self.has_power(), f"{self.name} is already off"
        self.attempt("systemctl poweroff")
        wait_until(lambda: not self.container.is_running(), f"{self.name} has shut down")
        self.cut_power()

    def terminate(self) -> None:
        self.shut_down()
        (self.home / "disk.img").unlink()

    def reboot(self) -> None:
        self.shut_down()
        self.power_on()

    def first_process(self) -> str:
        return (self.cgroup / "payload/init.scope/cgroup.procs").read_text().split()[0]

    def attempt(self, script: str, timeout: float = TIMEOUT) -> subprocess.CompletedProcess[str]:
        try:
            return attempt(self.network.enter, self.name, script, timeout=timeout)
        except subprocess.TimeoutExpired as error:
            error.add_note((error.stderr or b"").decode())
            raise

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def run(self, *commands: str) -> str:
        """Runs commands as root in one bash, and returns their output. Each must succeed."""
        script = "\n".join(commands)
        done = self.attempt(script)
        output = done.stdout + done.stderr
        assert not done.returncode, f"{self.name}: exit code {done.returncode}: {script}\n{output}"
        return done.stdout.strip()

    def wait_for(self, *commands: str) -> None:
        """Repeats the commands until all succeed in a row. A timeout shows their last output."""
        script = "\n".join(commands)
        what = f"this succeeds on {self.name}: {script}"

        def succeeds() -> bool:
            done = self.attempt(script)
            if done.returncode:
                raise Failure(f"exit code {done.returncode}: {done.stdout}{done.stderr}")
            return True

        wait_until(succeeds, what, interval=POLL_INTERVAL)

    def write(self, path: str, text: str) -> None:
        self.run(
            f"mkdir -p {Path(path).parent}",
            f"cat > {path} <<'END_OF_FILE'\n{text.strip()}\nEND_OF_FILE",
        )


class Network:
    """The machines of one scenario. Each sees the directory `files` as /mnt, and its services get
    the `variables`.
    """

    def __init__(self, home: Path, image: Path, files: Path, cgroup: Path, variables: str) -> None:
        require_sandbox()
        self.home = home
        self.image = image
        self.files = files
        self.cgroup = cgroup
        self.variables = variables
        self.machines: dict[str, SystemdMachine] = {}
        # Marks the connections that the router has not dropped.
        self.nat_generation = 0
        self.key = home / "key"
        self.enter = home / "on"
        self.ssh_config = home / "ssh_config"
        home.mkdir(parents=True)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        self.ssh_config.write_text(f"{SSH_OPTIONS}IdentityFile {self.key}\nIdentitiesOnly yes\n")
        self.enter.write_text(ENTER.format(cgroup=cgroup))
        self.enter.chmod(0o755)
        # Concurrent calls of `ip netns add` would each make this folder a mount point.
        Path("/run/netns").mkdir()
        run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
        Path("/run/systemd/nspawn").mkdir(parents=True)
        ip(
            "link add switch address 02:00:00:00:00:01 up type bridge",
            f"address add {GATEWAY}/24 dev switch",
        )
        (home / "hosts").touch()
        options = [
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            f"--addn-hosts={home / 'hosts'}",
        ]
        self.dns = Process(home, "dnsmasq", "dnsmasq", *options)
        self.dns.launch()
        # A SIGHUP would kill it before it has started.
        self.dns.wait_while_running(lambda: "started" in self.dns.log.read_text(), "dnsmasq runs")

    def __getitem__(self, name: str) -> SystemdMachine:
        return self.machines[name]

    def publish(self, name: str, machines: Iterable[SystemdMachine]) -> None:
        """Adds a name under example.org to the DNS."""
        self.publish_addresses(name, [machine.address for machine in machines])

    def publish_addresses(self, name: str, addresses: list[str]) -> None:
        with (self.home / "hosts").open("a") as hosts:
            hosts.writelines(f"{address} {name}.{DOMAIN}\n" for address in addresses)
        os.kill(self.dns.pid, signal.SIGHUP)

    def withdraw(self, name: str) -> None:
        """Removes a name under example.org from the DNS."""
        hosts = self.home / "hosts"
        lines = hosts.read_text().splitlines(keepends=True)
        hosts.write_text("".join(line for line in lines if f" {name}.{DOMAIN}" not in line))
        os.kill(self.dns.pid, signal.SIGHUP)

    def add_nat(self, name: str) -> None:
        """Adds a private network, whose router has this name and drops incoming connections."""
        ip(
            "link add private address 02:00:00:00:00:02 up type bridge",
            f"address add {NAT_GATEWAY}/24 dev private",
            f"address add {NAT_PUBLIC_ADDRESS}/24 dev switch",
        )
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        run("nft", NAT_RULES)
        self.publish_addresses(name, [NAT_PUBLIC_ADDRESS])

    def forward_port(self, port: int, machine: SystemdMachine) -> None:
        """Forwards a port of the router's public address to a machine behind NAT."""
        rule = f"ip daddr {NAT_PUBLIC_ADDRESS} tcp dport {port} dnat to {machine.address}"
        run("nft", f"add rule ip router forwarded_ports {rule}")

    def drop_nat_state(self) -> None:
        """Makes the router silently drop all further packets of the present connections.

        Deleting their entries would not do, because Linux restores one from its next packet.
        """
        self.nat_generation += 1
        mark = self.nat_generation
        crossing = 'iifname . oifname { "private" . "switch", "switch" . "private" }'
        run(
            "nft",
            "flush chain ip router dropped_state;"
            f"add rule ip router dropped_state ct state new tcp flags syn ct mark set {mark};"
            f"add rule ip router dropped_state {crossing} ct mark != {mark} drop",
        )

    def add(self, *names: str, behind_nat: bool = False) -> list[SystemdMachine]:
        added = [
            SystemdMachine(self, name, number, behind_nat)
            for number, name in enumerate(names, 11 + len(self.machines))
        ]
        self.machines |= {machine.name: machine for machine in added}
        in_parallel(SystemdMachine.format, added)
        for machine in added:
            self.publish(machine.name, [machine])
        in_parallel(SystemdMachine.power_on, added)
        return added

    def copy(self, original: SystemdMachine, name: str) -> SystemdMachine:
        """Adds a machine that is switched off, with a snapshot of another one's disk."""
        machine = SystemdMachine(self, name, 11 + len(self.machines))
        self.machines[name] = machine
        if original.has_power():
            (original.cgroup / "cgroup.freeze").write_text("1")
            run("sync", "--file-system", f"/proc/{original.container.pid}/cwd/disk")
        run("cp", "--sparse=always", original.home / "disk.img", machine.home)
        if original.has_power():
            (original.cgroup / "cgroup.freeze").write_text("0")
        return machine

    def save_journals(self) -> list[Path]:
        """Writes the journal of each running machine to a file."""
        for machine in filter(SystemdMachine.has_power, self.machines.values()):
            journal = machine.attempt("journalctl --output short-iso-precise").stdout
            (machine.home / "journal.log").write_text(journal)
        return sorted(self.home.glob("*/journal.log"))

    def close(self) -> None:
        for machine in self.machines.values():
            machine.cut_power()
            (machine.home / "disk.img").unlink(missing_ok=True)
        self.dns.kill()
