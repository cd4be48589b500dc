"""Fills a node's disk, slows it down, and writes to its log."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.harness import Node, run, secret, wait_for_success


def fill_disk(node: Node, leave: int) -> Path:
    """Returns a file that takes all but `leave` bytes of the node's disk in memory."""
    assert node.disk.is_mount(), "the node has no disk of its own"
    file = node.disk / "filler"
    with file.open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(node.disk).free - leave)
    return file


def allow_slow_disk(node: Node) -> None:
    """Makes `delay_syncs` work from the next start on."""
    library = node.folder / "slow_disk.so"
    if not library.exists():
        run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_disk.c"))
    node.env["LD_PRELOAD"] = str(library)


def delay_syncs(node: Node, milliseconds: int) -> None:
    (node.home / "sync-delay").write_text(str(milliseconds))


def write_entries(node: Node, count: int, writers: int = 1) -> None:
    def write(number: int) -> None:
        body = secret(f"written-{number % writers}", str(number), mesh=None)
        path = f"/global-secrets/{body['name']}"
        wait_for_success(lambda: node.fetch(path, "PUT", body), "a write succeeds")

    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(write, range(count)))
