"""Machines that run systemd as their first process, on a network with a DNS server and ssh.

Each is a container of systemd-nspawn. Its root is the Debian image, with its own ext4 disk laid
over it, so that it can lose unsynced writes. The caller is in its own mount, network and PID
namespaces, so the kernel removes everything but empty cgroups when it exits."""

import contextlib
import fcntl
import os
import signal
import struct
import subprocess
import time
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
DOMAIN = "example.org"
GATEWAY = "192.0.2.1"
# How many seconds a command or a wait may take. It is generous, because other tests keep the
# machine busy.
TIMEOUT = int(os.environ.get("IKADA_DEPLOY_TIMEOUT") or 300)
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_LOG_FLUSH = 2
CGROUP_PREFIX = "ikada-deploy-"
# With the default heartbeat, an idle cluster of debug programs uses a third of a core, and on a
# busy host it elects no leader.
RELAXED_RAFT = "IKADA_RAFT_PROFILE=custom IKADA_RAFT_HEARTBEAT=500ms IKADA_RAFT_ELECTION_MIN=3s IKADA_RAFT_ELECTION_MAX=4s IKADA_RAFT_PROPOSAL_DEADLINE=30s"

# The disk is mounted only in the machine's own namespace. Any other copy of the mount would keep a
# dead file system alive. Container engines need the system calls in the last line.
BOOT = """\
set -e
echo $$ > "$CGROUP/cgroup.procs"
mount -o loop disk.img disk
mount -t overlay -o "lowerdir=$IMAGE,upperdir=disk/upper,workdir=disk/work" overlay root
[ ! -d at-boot ] || { cp -r at-boot/. root/; sync -f root; rm -r at-boot; }
exec systemd-nspawn --quiet --boot --directory "$PWD/root" --machine "$NAME" --register=no --keep-unit --link-journal=no --console=pipe \
  --network-namespace-path "/run/netns/$NAME" --capability=CAP_NET_ADMIN,CAP_NET_RAW --resolv-conf=off --timezone=off --bind-ro "$FILES:/mnt" \
  --system-call-filter="@keyring bpf"
"""
# Runs a script on a machine, whether or not its network works.
ENTER = """\
#!/bin/sh
read -r first < "{cgroup}/$1/payload/init.scope/cgroup.procs" || exit 255
exec nsenter --target "$first" --mount --uts --ipc --net --pid --cgroup \\
  env -i -C /root HOME=/root LANG=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin bash -euo pipefail -c "$2"
"""
SSH_OPTIONS = "User root\nBatchMode yes\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\nKexAlgorithms curve25519-sha256\n"
# This cipher needs the least CPU for the packages that Ansible copies.
SSH_OPTIONS += "Ciphers aes128-gcm@openssh.com\n"


class Failure(Exception):
    """The product did not do what the test expects."""


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def until(what: str, check: Callable[[], object], timeout: float = TIMEOUT) -> None:
    began = time.monotonic()
    while not check():
        expect(
            (waited := time.monotonic() - began) < timeout,
            f"after {timeout:.0f} s, the test still waits until {what}",
        )
        time.sleep(min(0.3 + waited / 5, 2))


def at_once(action: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(action, items))


def host(*command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
    """Runs a program outside the machines, and returns its output."""
    done = subprocess.run(
        command,
        check=False,
        cwd=cwd,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    expect(
        done.returncode == 0,
        f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout[-6000:]}{done.stderr[-3000:]}",
    )
    return done.stdout


def cgroup_root() -> Path:
    return next(
        Path(line.split()[1])
        for line in Path("/proc/mounts").read_text().splitlines()
        if line.split()[2] == "cgroup2"
    )


def remove_cgroups(top: Path) -> None:
    for folder, _, _ in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)


class Machine:
    def __init__(self, network: "Network", name: str, number: int) -> None:
        self.network = network
        self.name = name
        self.number = number
        self.address = f"192.0.2.{number}"
        self.home = network.home / name
        self.cgroup = network.cgroup / name
        self.process: subprocess.Popen[bytes] | None = None

    def format(self) -> None:
        """Gives the machine a new disk."""
        key = self.network.key
        files = {
            "etc/hostname": self.name,
            "etc/hosts": "127.0.0.1 localhost\n::1 localhost",
            "etc/machine-id": uuid.uuid4().hex,
            "etc/resolv.conf": f"search {DOMAIN}\nnameserver {GATEWAY}",
            "root/.ssh/authorized_keys": key.with_suffix(".pub").read_text(),
            "root/.ssh/id_ed25519": key.read_text(),
            "root/.ssh/config": SSH_OPTIONS,
            "etc/systemd/system.conf.d/test.conf": f"[Manager]\nDefaultEnvironment={self.network.variables}",
        }
        for folder in (
            "disk",
            "root",
            "seed/work",
            "seed/upper/etc/systemd/system.conf.d",
            "seed/upper/root/.ssh",
        ):
            (self.home / folder).mkdir(parents=True, exist_ok=True)
        for path, text in files.items():
            (self.home / "seed/upper" / path).write_text(text.strip() + "\n")
        (self.home / "seed/upper/root/.ssh/id_ed25519").chmod(0o600)
        (self.home / "disk.img").unlink(missing_ok=True)
        host(
            "mkfs.ext4",
            "-q",
            "-E",
            "lazy_journal_init=1,assume_storage_prezeroed=1",
            "-d",
            "seed",
            "disk.img",
            "8G",
            cwd=self.home,
        )

    def put_at_boot(self, files: dict[str, str]) -> None:
        """Writes files to the disk before the next boot, as a cloud does."""
        for path, text in files.items():
            (file := self.home / "at-boot" / path).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text.strip() + "\n")

    def power_on(self) -> None:
        """Boots with a new network stack, which has no firewall rules, and returns when
        multi-user.target is reached.
        """
        name = self.name
        host("ip", "netns", "add", name)
        host(
            "ip",
            "link",
            "add",
            f"port{self.number}",
            "up",
            "master",
            "switch",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            name,
        )
        for command in (
            f"link set eth0 address 02:00:00:00:00:{self.number:02x} up",
            f"addr add {self.address}/24 dev eth0",
        ):
            host("ip", "-n", name, *command.split())
        host("ip", "-n", name, "route", "add", "default", "via", GATEWAY)
        self.cgroup.mkdir(parents=True)
        env = {
            "CGROUP": str(self.cgroup),
            "NAME": name,
            "IMAGE": str(self.network.image),
            "FILES": str(self.network.files),
        }
        env |= {"PATH": os.environ["PATH"], "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        # The machine may change the settings of its own network stack, and no others.
        env["SYSTEMD_NSPAWN_API_VFS_WRITABLE"] = "network"
        with (self.home / "console.log").open("ab") as log:
            boot = ["unshare", "--mount", "sh", "-c", BOOT]
            self.process = process = subprocess.Popen(
                boot, cwd=self.home, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

        def has_booted() -> bool:
            expect(
                process.poll() is None,
                f"{name} did not boot:\n{(self.home / 'console.log').read_text()}",
            )
            return self.succeeds("systemctl --quiet is-active multi-user.target")

        until(f"{name} has reached multi-user.target", has_booted)

    def cut_power(self) -> None:
        """Stops the machine at once. Its disk loses whatever was not synced."""
        if not self.process:
            return
        if self.process.poll() is None:
            # The other machines must see silence, and not the resets of dying processes.
            host("ip", "link", "set", f"port{self.number}", "down")
            (self.cgroup / "cgroup.freeze").write_text("1")
            disk = os.open(f"/proc/{self.process.pid}/cwd/disk", os.O_RDONLY)
            fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_LOG_FLUSH))
            os.close(disk)
        (self.cgroup / "cgroup.kill").write_text("1")
        self.process.wait()
        self.process = None
        until(
            f"{self.name} has no processes",
            lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text(),
        )
        until(
            f"the disk of {self.name} is released",
            lambda: not host("losetup", "--associated", self.home / "disk.img"),
        )
        remove_cgroups(self.cgroup)
        host("ip", "link", "delete", f"port{self.number}")
        host("ip", "netns", "delete", self.name)

    def shut_down(self) -> None:
        self.succeeds("systemctl poweroff")
        until(
            f"{self.name} has shut down", lambda: self.process and self.process.poll() is not None
        )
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
        command = [str(self.network.enter), self.name, script]
        try:
            return subprocess.run(
                command,
                check=False,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=timeout,
            )
        except subprocess.TimeoutExpired as error:
            raise Failure(
                f"on {self.name}, this did not end within {timeout:.0f} s: {script}\n{(error.stderr or b'').decode()}"
            ) from None

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def run(self, script: str) -> str:
        """Runs a bash script as root, and returns its output."""
        done = self.attempt(script)
        expect(
            done.returncode == 0,
            f"on {self.name}, this exited with {done.returncode}: {script}\n{done.stdout}{done.stderr}",
        )
        return done.stdout.strip()

    def wait_for(self, script: str) -> None:
        until(f"this succeeds on {self.name}: {script}", lambda: self.succeeds(script))

    def write(self, path: str, text: str) -> None:
        self.run(
            f"mkdir -p {Path(path).parent}; cat > {path} <<'END_OF_FILE'\n{text.strip()}\nEND_OF_FILE"
        )


class Network:
    """The machines of one scenario. Each sees the directory `files` as /mnt, and its services get
    the `variables`.
    """

    def __init__(self, home: Path, image: Path, files: Path, cgroup: Path, variables: str) -> None:
        self.home = home
        self.image = image
        self.files = files
        self.cgroup = cgroup
        self.variables = variables
        self.machines: dict[str, Machine] = {}
        self.key = home / "key"
        self.enter = home / "on"
        self.ssh_config = home / "ssh_config"
        home.mkdir(parents=True)
        host("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        self.ssh_config.write_text(f"{SSH_OPTIONS}IdentityFile {self.key}\nIdentitiesOnly yes\n")
        self.enter.write_text(ENTER.format(cgroup=cgroup))
        self.enter.chmod(0o755)
        for command in (
            "link set lo up",
            "link add switch address 02:00:00:00:00:01 up type bridge",
            f"addr add {GATEWAY}/24 dev switch",
        ):
            host("ip", *command.split())
        (home / "hosts").touch()
        options = [
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            f"--addn-hosts={home / 'hosts'}",
        ]
        self.dns = subprocess.Popen(["dnsmasq", *options], stderr=subprocess.DEVNULL)

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def publish(self, name: str, machines: Iterable[Machine]) -> None:
        """Adds a name under example.org to the DNS."""
        with (self.home / "hosts").open("a") as hosts:
            hosts.writelines(f"{machine.address} {name}.{DOMAIN}\n" for machine in machines)
        self.dns.send_signal(signal.SIGHUP)

    def add(self, *names: str) -> list[Machine]:
        added = [
            Machine(self, name, number)
            for number, name in enumerate(names, 11 + len(self.machines))
        ]
        self.machines |= {machine.name: machine for machine in added}
        at_once(Machine.format, added)
        for machine in added:
            self.publish(machine.name, [machine])
        at_once(Machine.power_on, added)
        return added

    def copy(self, original: Machine, name: str) -> Machine:
        """Adds a machine that is switched off, with a snapshot of another one's disk."""
        self.machines[name] = machine = Machine(self, name, 11 + len(self.machines))
        for folder in ("disk", "root"):
            (machine.home / folder).mkdir(parents=True)
        if original.process:
            (original.cgroup / "cgroup.freeze").write_text("1")
            host("sync", "--file-system", f"/proc/{original.process.pid}/cwd/disk")
        host("cp", "--sparse=always", original.home / "disk.img", machine.home)
        if original.process:
            (original.cgroup / "cgroup.freeze").write_text("0")
        return machine

    def save_journals(self) -> None:
        for machine in self.machines.values():
            if machine.process:
                (self.home / f"{machine.name}.log").write_text(
                    machine.attempt("journalctl --output short-iso-precise").stdout
                )

    def cpu_seconds(self) -> float:
        return int((self.cgroup / "cpu.stat").read_text().split()[1]) / 1e6

    def close(self) -> None:
        for machine in self.machines.values():
            machine.cut_power()
            (machine.home / "disk.img").unlink(missing_ok=True)
        self.dns.kill()
        self.dns.wait()
        host("ip", "link", "delete", "switch")
