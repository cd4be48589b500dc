"""Passes packets between a TUN device in the cloud and one in a site, each after the same delay.
Many kernels lack netem.

Usage: python -m tests.benchmarks.tunnels.delay_line SITE DEVICE SECONDS
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from typing import NamedTuple, NoReturn

from .sites import inside

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


class DelayedPacket(NamedTuple):
    due: float
    device: int
    data: bytes


def create_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def pass_packets(cloud: int, site: int, delay: float) -> NoReturn:
    other_end = {cloud: site, site: cloud}
    queue: deque[DelayedPacket] = deque()
    while True:
        timeout = max(queue[0].due - time.monotonic(), 0) if queue else None
        for device in select.select(other_end, (), (), timeout)[0]:
            data = os.read(device, 65536)
            queue.append(DelayedPacket(time.monotonic() + delay, other_end[device], data))

        while queue and queue[0].due <= time.monotonic():
            packet = queue.popleft()
            # A device takes no packet until it is up.
            with contextlib.suppress(OSError):
                os.write(packet.device, packet.data)


def main() -> None:
    site, name, seconds = sys.argv[1:]
    cloud_device = create_device(name)
    with inside(site):
        site_device = create_device(name)
    pass_packets(cloud_device, site_device, float(seconds))


if __name__ == "__main__":
    main()
