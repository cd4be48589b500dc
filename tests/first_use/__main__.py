"""Sends the same traffic through a proxy that loads services on first use and one that loads all,
with real Envoys and transparent proxying.

It needs root and nftables. The cases share one mesh.
"""

import argparse
import sys
import time
import traceback

import bed
from cases import CASES
from mesh import Mesh


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "names", nargs="*", help="run only the cases whose names contain one of these"
    )
    parser.add_argument("--list", action="store_true", help="print the names of the cases")
    options = parser.parse_args()
    names = [
        name for name in CASES if not options.names or any(part in name for part in options.names)
    ]
    if not names:
        parser.error("no case has such a name; --list prints them")
    if options.list:
        print(*names, sep="\n")
        return 0
    mesh = Mesh(bed.enter())
    failed = []
    for name in names:
        began = time.monotonic()
        with mesh.lazy.log.open("a") as log:
            print(f"--- {name}", file=log)
        try:
            mesh.lazy.start_cold()
            CASES[name](mesh)
        except Exception:  # noqa: BLE001
            print(
                f"FAILED {name}\n{traceback.format_exc()}The log of the proxy under test ends with:\n{mesh.lazy.last_lines()}",
                flush=True,
            )
            failed.append(name)
        else:
            print(f"ok {time.monotonic() - began:5.1f} s  {name}", flush=True)
    print(f"{len(names) - len(failed)} cases passed and {len(failed)} failed", *failed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
