"""The Helm chart, and sets of values that cover its templates."""

import json
from pathlib import Path

from tests.runner.tools import KUBERNETES_DIR
from tests.system.harness import ROOT, run

from .objects import SYSTEM

CHART = ROOT / "deploy/helm/ikada"
VARIANTS = ("defaults", "everything", "global")
PROXY = {
    "enabled": True,
    "replicas": 1,
    "service": {"type": "NodePort", "annotations": {"b": "<&>", "a": "1"}},
    "annotations": {"x/y": 1},
    "nodeSelector": {"a": "b"},
    "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []},
    "topologySpreadConstraints": [
        {
            "maxSkew": 1,
            "topologyKey": "rack",
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": {"a": "b"}},
        }
    ],
}
EVERYTHING = {
    "production": True,
    "global": {
        "image": {"registry": "registry.invalid/mesh", "tag": "1.0"},
        "imagePullSecrets": ["one", "two"],
        "openshift": True,
    },
    "controlPlane": {
        "zone": "east",
        "kdsGlobalAddress": "grpcs://global.invalid:5685",
        "kdsSecret": "global",
        "replicas": 5,
        "webhookPort": 10250,
        "logLevel": "debug",
        "service": {"name": "kuma-control-plane"},
        "externalService": {
            "enabled": True,
            "annotations": {"a": "b"},
            "loadBalancerSourceRanges": ["192.0.2.0/24"],
            "names": ["cp.invalid", "192.0.2.1"],
        },
        "storage": {"className": "fast"},
        "backups": {"existingClaim": "shared"},
        "config": {
            "apiServer": {"gui": {"rootUrl": 'https://gui.invalid/?a=é&b="c"'}},
            "access": {"audit": {"backends": []}},
            "defaults": {"meshLabels": {"ikada.io/plain-text": "allowed"}},
            "multizone": None,
            "runtime": {"kubernetes": {"injector": {"exceptions": {"labels": {"app": "disk"}}}}},
            "raft": {"snapshotBytes": 33554432},
        },
        "envVars": {"KUMA_B": True, "KUMA_A": "a: b"},
        "secrets": ["one", "two"],
        "nodeSelector": {"a": "b"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "high",
    },
    "dataPlane": {"imagePullSecrets": ["one", "two"]},
    "cni": {"enabled": True, "binDir": "/var/lib/cni, bin", "confDir": "/etc/net.d"},
    "ingress": PROXY,
    "egress": PROXY,
}


def flags_of(variant: str, folder: Path) -> list[str]:
    """Returns the flags for one of VARIANTS, which Helm and ikadactl both take."""
    if variant == "everything":
        file = folder / "values.json"
        file.write_text(json.dumps(EVERYTHING, ensure_ascii=False))
        return [f"--values={file}"]
    if variant == "global":
        return [
            "--set=controlPlane.mode=global,controlPlane.backups.enabled=false",
            "--set=controlPlane.externalService.enabled=true",
            "--set=controlPlane.externalService.names={a.invalid,b.invalid}",
        ]
    return []


def render(*flags: str) -> str:
    return run(KUBERNETES_DIR / "bin/helm", "template", "ikada", CHART, "-n", SYSTEM, *flags)
