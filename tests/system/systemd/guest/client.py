"""Calls HOST:PORT several times a second, and prints `ok` or the error for each request. It never
retries. With `--denied`, a request is `ok` only if the mesh denies it. With `--post`, the
mesh may not repeat it either.

Requests alternate between a connection that stays open and a new one, which also needs a DNS query.
"""

import itertools
import sys
import time
from http.client import HTTPConnection, HTTPException

status, text = (403, b"RBAC: access denied") if "--denied" in sys.argv else (200, b"hello")
method = "POST" if "--post" in sys.argv else "GET"
kept = HTTPConnection(sys.argv[1], timeout=60)
for is_new in itertools.cycle((True, False)):
    connection = HTTPConnection(sys.argv[1], timeout=60) if is_new else kept
    try:
        connection.request(method, "/")
        response = connection.getresponse()
        body = response.read()
        result = (
            "ok"
            if response.status == status and body.startswith(text)
            else f"{response.status} {body!r}"
        )
    except (OSError, HTTPException) as error:
        result = repr(error)
        connection.close()
    if is_new:
        connection.close()
    print(
        result
        if result == "ok"
        else f"{time.strftime('%T')} {'new' if is_new else 'kept'} connection: {result}",
        flush=True,
    )
    time.sleep(0.15)
