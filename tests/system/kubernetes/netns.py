"""Network namespaces that are routed through the sandbox, for simulated Pods and VMs."""

from pathlib import Path

from tests.system.harness import ip, run


def is_sleeping(pid: int) -> bool:
    """Tells whether the process that holds the namespaces has finished creating them."""
    return Path(f"/proc/{pid}/comm").read_text() == "sleep\n"


def connect(pid: int, link: str, network: str) -> str:
    """Connects the namespace of a process to a network such as `10.91.1`. Returns its address."""
    ip(
        f"link add {link} up type veth peer name eth0 netns {pid}",
        f"addr add {network}.1/24 dev {link}",
    )
    commands = f"""link set lo up
        link set eth0 up
        addr add {network}.2/24 dev eth0
        route add default via {network}.1
    """
    run("nsenter", f"--target={pid}", "--net", "ip", "-batch", "-", stdin=commands)
    return f"{network}.2"
