"""Turns the entries of `ikada_proxy_workloads` into the arguments of `enroll` and `join`."""

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import TypedDict

# The flag of `ikada-dp join` for each key that names processes.
PROCESS_FLAGS = {"units": "--application-unit", "users": "--user", "containers": "--container"}
KEYS = ("service", "mesh", "ports", *PROCESS_FLAGS, "whole_machine", "adopt", "enroll", "join")

Workload = Mapping[str, object]
# A number stays one, because the machine's record of its last join has it so.
Arguments = list[str | int]


class WorkloadError(ValueError):
    """The inventory has a wrong entry."""


class Proxy(TypedDict):
    # It is empty for an ingress or an egress.
    service: str
    mesh: str
    # The role may add --adopt, if the service is new.
    adopt: bool
    enroll: Arguments
    join: Arguments


def read_list(workload: Workload, key: str) -> Arguments:
    value = workload.get(key, [])
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise WorkloadError(f"The key `{key}` of a workload must be a list, such as [{value}].")
    return [item if isinstance(item, int) else str(item) for item in value]


def read_bool(workload: Workload, key: str, default: bool) -> bool:
    value = workload.get(key, default)
    if not isinstance(value, bool):
        raise WorkloadError(f"The key `{key}` of a workload must be true or false, not {value!r}.")
    return value


def enroll_arguments(workload: Workload) -> Arguments:
    arguments: Arguments = [str(workload["service"])] if "service" in workload else []
    if "mesh" in workload:
        arguments += ["--mesh", str(workload["mesh"])]
    for port in read_list(workload, "ports"):
        arguments += ["--port", port]
    arguments += read_list(workload, "enroll")

    if not arguments:
        raise WorkloadError("A workload needs the key `service`, or `enroll` as in [--ingress].")
    if "--adopt" in arguments:
        raise WorkloadError(
            "With --adopt among its arguments, each later join would make the service permissive "
            "again. List the workload with `service` and `ports` in ikada_proxy_workloads."
        )
    return arguments


def join_arguments(workload: Workload) -> Arguments:
    processes: Arguments = []
    for key, flag in PROCESS_FLAGS.items():
        for name in read_list(workload, key):
            processes += [flag, name]
    if read_bool(workload, "whole_machine", False):
        processes.append("--whole-machine")

    further = read_list(workload, "join")
    if processes and "--transparent-proxy" not in further:
        return ["--transparent-proxy", *processes, *further]
    return processes + further


def mesh_in(enroll: Arguments) -> str:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("-m", "--mesh", default="default")
    return str(parser.parse_known_args(list(map(str, enroll)))[0].mesh)


def proxy_of(workload: Workload, adopts_by_default: bool) -> Proxy:
    if unknown := [key for key in workload if key not in KEYS]:
        raise WorkloadError(
            f"A workload has no key `{unknown[0]}`. Its keys are {', '.join(KEYS)}."
        )

    enroll = enroll_arguments(workload)
    first = str(enroll[0])
    has_ports = "service" in workload and bool(read_list(workload, "ports"))
    can_adopt = has_ports and "--gateway" not in enroll
    return Proxy(
        service="" if first.startswith("-") else first,
        mesh=mesh_in(enroll),
        adopt=read_bool(workload, "adopt", adopts_by_default) and can_adopt,
        enroll=enroll,
        join=join_arguments(workload),
    )


def ikada_proxies(workloads: object, adopts_by_default: bool) -> list[Proxy]:
    if not isinstance(workloads, list) or not all(isinstance(it, Mapping) for it in workloads):
        raise WorkloadError("ikada_proxy_workloads must be a list, such as [{service: web}].")
    return [proxy_of(workload, adopts_by_default) for workload in workloads]


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"ikada_proxies": ikada_proxies}
