//! The upgrade notes of 0.7.0, in the order of docs/reference/upgrade-notes.md#upgrade-to-07.

use super::{
    NoteDetector::{Lockout, Missing, Resources},
    UpgradeNote, access, always, has_zones, lockouts, omitted, traffic,
};

pub const NOTES: &[UpgradeNote] = &[
    UpgradeNote {
        id: "anonymous-access",
        fix: "Give each client a token, and ignore this note. Or keep the setting.",
        detector: Lockout {
            detect: lockouts::anonymous_callers,
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "zone-tokens",
        fix: "Give the zone a token, or add NAME=NETWORK to multizone.global.kds.auth.exemptZones. \
              Or keep the setting, with which anybody who reaches the global gets all keys.",
        detector: Lockout {
            detect: lockouts::zones,
            may_apply: has_zones,
        },
    },
    UpgradeNote {
        id: "roles",
        fix: "Bind a role to each other user who writes, and ignore this note. Or keep the setting.",
        detector: Lockout {
            detect: lockouts::roles,
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "plain-http",
        fix: "Move those clients to HTTPS, and ignore this note. Or keep the setting.",
        detector: Lockout {
            detect: lockouts::plain_http,
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "proxy-discovery",
        fix: "Ignore this note if Prometheus does not use kuma_sd_configs. Or keep the setting.",
        detector: Lockout {
            detect: lockouts::discovery,
            may_apply: lockouts::has_proxy_metrics,
        },
    },
    UpgradeNote {
        id: "public-metrics",
        fix: "Give Prometheus a user token, and ignore this note. Or keep the setting.",
        detector: Lockout {
            detect: lockouts::metrics,
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "local-admins",
        fix: "No setting keeps this. Give other local users sudo or a token, and pass \
              --ignore local-admins.",
        detector: Lockout {
            detect: lockouts::local_users,
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "role-secrets",
        fix: "If the role needs them, add a copy of the rule with `types: [Secret]`, and \
              GlobalSecret if it has no mesh. Otherwise ignore this note.",
        detector: Resources(access::unnamed_secrets),
    },
    UpgradeNote {
        id: "external-tls",
        fix: "Set `caCert`. To go on without verification, add the label \
              ikada.io/tls-verification: skip. Ignore this note if a public CA has signed the \
              server's certificate.",
        detector: Resources(omitted::unverified_servers),
    },
    UpgradeNote {
        id: "external-permissions",
        fix: "Add the client to the permission that selects the ExternalService. Ignore this note \
              if it should not call it.",
        detector: Resources(omitted::leaked_external_calls),
    },
    UpgradeNote {
        id: "cross-mesh-permissions",
        fix: "Allow the calling meshes with a MeshTrafficPermission for the gateway's service \
              (docs/mesh/gateways.md#traffic-between-meshes).",
        detector: Resources(omitted::closed_cross_mesh_listeners),
    },
    UpgradeNote {
        id: "calls-by-address",
        fix: "Allow each client that calls an instance at its address, and ignore this note. \
              `allow-mesh` allows all of them.",
        detector: Resources(traffic::plain_calls_by_address),
    },
    UpgradeNote {
        id: "path-slashes",
        fix: "Write `ambiguousSlashes` in the rule: `Normalize` keeps merging and redirecting, and \
              `Reject` leaves paths alone.",
        detector: Resources(traffic::normalized_paths),
    },
    UpgradeNote {
        id: "kuma-3",
        fix: "Run Kuma 2.13, Kuma 2.14 or Ikada there, or the zone stops syncing.",
        detector: Resources(traffic::refused_peers),
    },
    UpgradeNote {
        id: "atomic-apply",
        fix: "Add --in-parts if changes exceed one write. Render templates with `validate \
              --print`, and give --prune-mesh to a prune that empties a mesh.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "exit-codes",
        fix: "Let a pipeline handle the exit code 3 of --wait, and 1 of `diff`. Undo a rollback \
              with --revision.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "lifted-protections",
        fix: "Keep `mtls` in the file of your Mesh, and replace a CA with `ikadactl ca rotate`.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "enroll-protocol",
        fix: "If a script enrolls a new HTTP service, write its protocol, as in --port 8080/http.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "rotations",
        fix: "Before the next `ca rotate --cluster`, upgrade the sidecars, create the Pods again, \
              and --skip the machines that are gone.",
        detector: Missing {
            reason: "the cluster does not know which machines will return",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "virtual-ips",
        fix: "Route and allow the whole range of virtual IPs, and widen one that is smaller \
              than /12.",
        detector: Missing {
            reason: "the cluster does not know your routes and firewalls",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "request-memory",
        fix: "If a node has less than 1 GiB, split large resources and batches, or raise its limit.",
        detector: Missing {
            reason: "the cluster does not know your requests",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "service-label",
        fix: "If you use the chart's ServiceMonitor, replace exported_service by service in your \
              queries and silences.",
        detector: Missing {
            reason: "the cluster does not know your queries",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "new-meshes",
        fix: "If a new Mesh needs Kuma's behaviour, give it the label ikada.io/defaults: kuma \
              after the upgrade.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "new-clusters",
        fix: "If a script starts a new cluster and brings its own Mesh `default`, set \
              defaults.skipMeshCreation.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "ikada-mode",
        fix: "If gRPC calls that may have been delivered should be repeated, set \
              `grpc.retryOn: [Unavailable]` in a MeshRetry.",
        detector: Missing {
            reason: "only you know whether your applications rely on the former behaviour",
            may_apply: traffic::has_ikada_mode,
        },
    },
    UpgradeNote {
        id: "proxy-overload",
        fix: "If an idle proxy uses over 60% of its memory limit, raise the limit.",
        detector: Missing {
            reason: "the store does not record the memory of proxies",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "join-bypass",
        fix: "If a script joins a machine without a transparent proxy, make the application listen \
              on 127.0.0.1, or add --allow-bypass.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "machine-rules",
        fix: "Install nftables and upgrade all nodes before the next `join --transparent-proxy`. \
              Before a machine joins again, enroll all its ports that need mTLS.",
        detector: Missing {
            reason: "the cluster does not know the programs and ports of your machines",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "machine-identity",
        fix: "If a script joins new machines with --transparent-proxy, name the service's unit, \
              user or container, or add --whole-machine.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "deleted-zones",
        fix: "If a script deletes a Zone that should connect again, give that zone a new token.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: has_zones,
        },
    },
];
