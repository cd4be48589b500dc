"""Adjusts the requests that schemathesis generates, so that they reach stored resources, return at
once, and name no other host.
"""

import itertools
from pathlib import Path
from typing import Any

import schemathesis

# The resources of walk.yaml, by the parameter that names them.
STORED = {
    "mesh": "default",
    "name": "web",
    "kri": "kri_mt_default_default__web_",
    "inbound": "kri_dp_default_default__web_80",
    "outbound": "kri_msvc_default_default__web_80",
    "route": "kri_mhttpr_default_default__web_",
}
turns = itertools.cycle(["plain", "stored", "generated"])
proxies = itertools.cycle(["web", "web", "edge"])


def without_host_names(value: Any) -> Any:
    """Replaces the addresses in a body, because the control plane would look up generated host
    names.
    """
    if isinstance(value, list):
        return [without_host_names(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        field: "192.0.2.1"
        if "address" in field.lower() and isinstance(item, str) and item
        else without_host_names(item)
        for field, item in value.items()
    }


def use_stored_names(case: Any) -> None:
    names = (
        STORED | {"name": "default"}
        if case.path in ("/meshes/{name}", "/mesh-insights/{name}") and case.method == "GET"
        else STORED
    )
    parameters = case.path_parameters or {}
    parameters.update({name: names[name] for name in parameters if name in names})
    if "/dataplanes/{name}" in case.path and case.method == "GET":
        parameters["name"] = next(proxies)
    if case.method == "PUT" and isinstance(case.body, dict):
        case.body.update(
            {name: parameters[name] for name in ("mesh", "name") if name in parameters}
        )


@schemathesis.hook
def before_call(_context: Any, case: Any, _options: Any) -> None:
    turn = next(turns)
    if turn != "generated":
        use_stored_names(case)
    if turn == "plain":
        # Most generated queries and headers are invalid, and then the response is only an error.
        case.query = {
            parameter.name: "web" for parameter in case.operation.query if parameter.is_required
        }
        case.headers.clear()
    if case.query and ("index" in case.query or "wait" in case.query):
        case.query["wait"] = "1ms"
    case.body = without_host_names(case.body)


@schemathesis.hook
def after_call(_context: Any, case: Any, response: Any) -> None:
    """Notes which operations have succeeded, since only then is the schema of their response
    tested.
    """
    with Path("outcomes.txt").open("a") as outcomes:
        print(
            case.operation.definition.raw["operationId"], response.status_code < 300, file=outcomes
        )
