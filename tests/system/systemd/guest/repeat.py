"""Runs a command again and again, and prints one line for each run: the time and its output.

It never retries. It ends after the run during which it gets SIGTERM.
"""

import signal
import subprocess
import sys
import threading
import time

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())

while not stopping.wait(0.25):
    done = subprocess.run(
        ["timeout", "90", "bash", sys.argv[1]],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(time.strftime("%T"), *done.stdout.split(), flush=True)
