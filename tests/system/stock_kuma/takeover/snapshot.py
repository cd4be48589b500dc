"""Reads every object of the cluster, to show what a step has changed."""

import re

from tests.system.harness import Json, Kubernetes

# Kubernetes or a running Kuma changes these by itself.
VOLATILE = re.compile(
    r"(Event|Node|IPAddress|PersistentVolume|ComponentStatus|\w+Insight)/"
    r"|Lease/(kube-|kuma-system/cp-leader-lease)|ConfigMap/kuma-system/cp-catalog"
)


def read_objects(kubernetes: Kubernetes) -> dict[str, Json]:
    """The keys are `KIND/NAMESPACE/NAME`."""
    kinds = kubernetes.kubectl("api-resources", "--verbs=list", "-oname").split()
    objects = {}
    for one in kubernetes.get("--all-namespaces", ",".join(kinds))["items"]:
        metadata = one["metadata"]
        metadata.pop("resourceVersion", None)
        key = f"{one['kind']}/{metadata.get('namespace', '')}/{metadata['name']}"
        if not VOLATILE.match(key):
            objects[key] = one
    return objects


def changed_since(kubernetes: Kubernetes, before: dict[str, Json]) -> list[str]:
    """Returns the keys of the objects that were created, edited or deleted."""
    after = read_objects(kubernetes)
    return sorted(key for key in before | after if before.get(key) != after.get(key))
