"""Without an argument, serves a gRPC stream on port 9090 that sends each message back. With
HOST:PORT, keeps one such stream open, prints a line for each answer, and ends with the stream.
"""

import itertools
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc  # type: ignore[import-untyped]


def serve() -> None:
    echo = grpc.stream_stream_rpc_method_handler(lambda messages, _context: messages)
    service = grpc.method_handlers_generic_handler("test.Echo", {"Stream": echo})
    server = grpc.server(ThreadPoolExecutor(16), [service])
    server.add_insecure_port("0.0.0.0:9090")
    server.start()
    server.wait_for_termination()


def numbers() -> Iterator[bytes]:
    for number in itertools.count():
        yield str(number).encode()
        time.sleep(0.3)


def call(target: str) -> None:
    stream = grpc.insecure_channel(target).stream_stream("/test.Echo/Stream")
    for number, answer in enumerate(stream(numbers())):
        assert int(answer) == number
        print(number, flush=True)


if sys.argv[1:]:
    call(sys.argv[1])
else:
    serve()
