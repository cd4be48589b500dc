"""The lines that both parts of `make bench-kubernetes` print."""

from tests.system.harness import memory_bytes


def report(name: str, value: str) -> None:
    print(f"{name:<52}{value}", flush=True)


def percentiles(seconds: list[float]) -> str:
    ordered = sorted(seconds)
    count = len(ordered)
    figures = ", ".join(
        f"{name} {ordered[min(count - 1, int(count * share))] * 1000:.1f} ms"
        for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1))
    )
    return f"{figures} ({count} samples)"


def memory_of(pid: int) -> str:
    status = f"/proc/{pid}/status"
    now = memory_bytes(status, "VmRSS") >> 20
    peak = memory_bytes(status, "VmHWM") >> 20
    return f"{now} MiB now, {peak} MiB at most"
