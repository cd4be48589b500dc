"""Checks that Helm and `ikadactl install control-plane` print the same manifests, and that an API
server accepts them.
"""

import json
import re
import sys

from cluster import Cluster, Failure, enter, run
from zone import BIN, CHART, SYSTEM

PROXY = {
    "enabled": True,
    "replicas": 1,
    "service": {"type": "NodePort", "annotations": {"b": "<&>", "a": "1"}},
    "annotations": {"x/y": 1},
}
EVERYTHING = {
    "global": {
        "image": {"registry": "registry.invalid/mesh", "tag": "1.0"},
        "imagePullSecrets": ["one", "two"],
    },
    "controlPlane": {
        "zone": "east",
        "kdsGlobalAddress": "grpcs://global.invalid:5685",
        "kdsSecret": "global",
        "replicas": 5,
        "service": {"name": "kuma-control-plane"},
        "externalService": {
            "enabled": True,
            "annotations": {"a": "b"},
            "names": ["cp.invalid", "192.0.2.1"],
        },
        "storage": {"className": "fast"},
        "backups": {"existingClaim": "shared"},
        "config": {
            "apiServer": {"gui": {"rootUrl": 'https://gui.invalid/?a=é&b="c"'}},
            "multizone": None,
            "raft": {"snapshotBytes": 33554432},
        },
        "envVars": {"KUMA_B": True, "KUMA_A": "a: b"},
        "secrets": ["one", "two"],
        "nodeSelector": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "high",
    },
    "cni": {"enabled": True, "binDir": "/var/lib/cni, bin", "confDir": "/etc/net.d"},
    "ingress": PROXY,
    "egress": PROXY,
}


def documents(stream: str) -> list[str]:
    """Returns the objects of a YAML stream, without the comments and the order that Helm adds."""
    texts = (
        re.sub(r"(?m)^#.*\n", "", text + "\n").strip() for text in re.split(r"(?m)^---$", stream)
    )
    return sorted(filter(None, texts))


def main(cluster: Cluster) -> None:
    (file := cluster.folder / "values.json").write_text(json.dumps(EVERYTHING, ensure_ascii=False))
    cluster.apply(
        {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {
                "name": SYSTEM,
                "labels": {"pod-security.kubernetes.io/warn": "restricted"},
            },
        }
    )
    crds = documents(run(BIN / "ikadactl", "install", "crds"))
    a_global = "--set=controlPlane.mode=global,controlPlane.backups.enabled=false,controlPlane.externalService.enabled=true"
    for flags in (
        [],
        [f"--values={file}"],
        [a_global, "--set=controlPlane.externalService.names={a.invalid,b.invalid}"],
    ):
        first, second = (
            cluster.helm("template", "ikada", CHART, "-n", SYSTEM, *flags) for _ in range(2)
        )
        assert first == second and "helm.sh/hook" not in first, (
            f"{flags}: Helm's output varies, or has hooks"
        )
        own = [
            text
            for text in documents(run(BIN / "ikadactl", "install", "control-plane", *flags))
            if text not in crds and "kind: Namespace" not in text
        ]
        differences = sorted(set(own) ^ set(documents(first)))
        assert not differences, (
            f"{flags}: only one of Helm and ikadactl prints:\n" + "\n---\n".join(differences)
        )
        cluster.kubectl(
            "apply", "--server-side", "--dry-run=server", "--warnings-as-errors", "-f-", stdin=first
        )
        print(f"ok  {' '.join(flags) or 'the defaults'}: {len(own)} objects")
    for wrong in (
        "controlPlane.replica=3",
        "controlPlane.kdsGlobalAddress=grpcs://global.invalid:5685",
    ):
        try:
            cluster.helm("template", "ikada", CHART, f"--set={wrong}")
        except Failure:
            continue
        sys.exit(f"Helm accepts {wrong}")


if __name__ == "__main__":
    main(enter())
