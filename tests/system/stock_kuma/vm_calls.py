"""Calls through a proxy on a VM, each with the outcome that the permissions demand."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from tests.system.harness import Failure, Sidecar, Traffic, request, wait_for_success

DENIED = "403 RBAC: access denied"
PAUSE_SECONDS = 0.1


@dataclass(frozen=True)
class ExpectedCall:
    client: Sidecar
    address: str
    port: int
    # The status and the body.
    outcome: str
    # The outbound names a `kuma.io/service`, and not a MeshService.
    is_by_tag: bool = False

    def __str__(self) -> str:
        return f"{self.client.name} calls {self.address}:{self.port}"

    def verify(self) -> None:
        assert self.client.is_running(), self.client.last_lines()
        response = request("http://web/", stream=self.client.connect(self.address, self.port))
        outcome = f"{response.status} {response.text}"
        if outcome != self.outcome:
            raise Failure(f"{self}: expected {self.outcome!r}, got {outcome!r}")


def wait_for_calls(calls: Iterable[ExpectedCall]) -> None:
    for call in calls:
        wait_for_success(call.verify, str(call))


class RepeatedCall(Traffic):
    def __init__(self, call: ExpectedCall) -> None:
        super().__init__(str(call), PAUSE_SECONDS)
        self.call = call

    def send_once(self) -> None:
        self.call.verify()


class BackgroundCalls:
    """Repeats calls until the sandbox ends."""

    def __init__(self, calls: list[ExpectedCall]) -> None:
        wait_for_calls(calls)
        self.repeated = [RepeatedCall(call) for call in calls]
        for one in self.repeated:
            one.start()

    def assert_all_were_right(self) -> None:
        wrong = [failure for one in self.repeated for failure in one.failures_after(5)]
        assert not wrong, "\n".join(wrong)
        print(f"{sum(one.successes for one in self.repeated)} calls had the right outcome.")


def as_denied(calls: list[ExpectedCall]) -> list[ExpectedCall]:
    return [replace(call, outcome=DENIED) for call in calls]
