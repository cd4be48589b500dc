//! The upgrade notes of 0.5.0, in the order of docs/reference/upgrade-notes.md#upgrade-to-05.

use super::{
    NoteDetector::{Missing, Partial, Resources},
    UpgradeNote, access, always, has_zones, kubernetes, opa, traffic,
};
use ikada_world::World;

pub(super) const NOTES: &[UpgradeNote] = &[
    UpgradeNote {
        id: "role-limits",
        fix: "If the action should stay unlimited, move it into a rule of its own. Otherwise \
              ignore this note.",
        detector: Resources(access::newly_limited_actions),
    },
    UpgradeNote {
        id: "unverified-principal",
        fix: "Ignore this note to upgrade the nodes. Then upgrade the gateway's ikada-dp, and give \
              it Envoy 1.39 or later.",
        detector: Resources(traffic::unverified_principals),
    },
    UpgradeNote {
        id: "method-case",
        fix: "List the methods in `allow`. Or ignore this note, and adopt the new defaults after \
              the upgrade (docs/mesh/defaults.md).",
        detector: Partial {
            detect: traffic::denied_methods,
            unchecked: "an OPA policy rejects methods in lower case, and clients may send them",
            may_apply: opa::is_used,
        },
    },
    UpgradeNote {
        id: "load-balancer",
        fix: "If proxies connect through a load balancer, let it forward even when no node is \
              ready.",
        detector: Missing {
            reason: "the cluster cannot read a load balancer's settings",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "disabled-zones",
        fix: "To lock a zone out in future, also give its Zone the label ikada.io/untrusted.",
        detector: Missing {
            reason: "only you know why you disable a zone",
            may_apply: has_zones,
        },
    },
    UpgradeNote {
        id: "check-exit-codes",
        fix: "If a script gates on `ikadactl check`, expect new findings, such as failing calls.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "convert-consent",
        fix: "If a script runs `ikadactl convert`, it may need a further --accept flag.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "store-quota",
        fix: "If a node's memory is nearly full, give it more (docs/operate/tuning.md).",
        detector: Missing {
            reason: "the quota follows from each node's memory, which the store does not record",
            may_apply: may_exceed_quota,
        },
    },
    UpgradeNote {
        id: "sidecar-memory",
        fix: "If a sidecar has little memory, limit its connections with a MeshCircuitBreaker.",
        detector: Missing {
            reason: "the store does not record the memory of sidecars",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "gateway-class-role",
        fix: "If you manage the ClusterRole ikada-gateways yourself, let it patch gatewayclasses.",
        detector: Missing {
            reason: "the ClusterRole is stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
];

fn may_exceed_quota(world: &World) -> bool {
    const LOWEST_DEFAULT_QUOTA_BYTES: u64 = 16 << 20;
    world.size() > LOWEST_DEFAULT_QUOTA_BYTES
}
