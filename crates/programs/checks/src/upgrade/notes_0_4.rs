//! The upgrade notes of 0.4.0, in the order of docs/reference/upgrade-notes.md#upgrade-to-04.

use super::{
    NoteDetector::{Machine, Missing, Partial, Resources, Settings},
    UpgradeNote, always, has_zones, identities, kubernetes, kuma, machine, opa, traffic,
};

pub(super) const NOTES: &[UpgradeNote] = &[
    UpgradeNote {
        id: "key-in-certificate",
        fix: "Replace a key that was in a tlsCertFile before 0.4.0, and create new enrollment \
              tokens.",
        detector: Machine(machine::exposed_keys),
    },
    UpgradeNote {
        id: "nodes-first",
        fix: "Upgrade all nodes before the sidecars.",
        detector: Missing {
            reason: "the order of the upgrade is up to you",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "keys-on-disk",
        fix: "Protect the --state-dir of ikada-dp, or set --save-configuration=false.",
        detector: Missing {
            reason: "the directory is on each proxy's machine",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "empty-settings",
        fix: "Write {} into a configuration file that is empty or has only comments, and give each \
              empty access setting a value.",
        detector: Settings,
    },
    UpgradeNote {
        id: "protection-gaps",
        fix: "Run `ikadactl check` after the upgrade, and load the new alerts.yml.",
        detector: Missing {
            reason: "only an upgraded node computes the gaps",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "proxy-variables",
        fix: "Add the hosts that must stay direct to NO_PROXY, and give clients the control \
              plane's final address.",
        detector: Machine(machine::proxy_variables),
    },
    UpgradeNote {
        id: "aws-config",
        fix: "Compare `aws sts get-caller-identity` as the program's user, or set \
              AWS_CONFIG_FILE=/dev/null.",
        detector: Machine(machine::aws_settings),
    },
    UpgradeNote {
        id: "identity-labels",
        fix: "For Pods, make .Namespace a segment of the path. For VMs, list the labels in tokens \
              (--label) and roles.",
        detector: Partial {
            detect: identities::unproved_labels,
            unchecked: "the store has neither tokens nor the proxies that have left",
            may_apply: identities::is_used,
        },
    },
    UpgradeNote {
        id: "producer-limits",
        fix: "Move the resource to the system namespace, or keep to the limits in \
              docs/reference/roles.md.",
        detector: Partial {
            detect: kubernetes::producer_limits,
            unchecked: "the routes of Gateway API are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "permissions-by-tags",
        fix: "Allow a SPIFFE ID, a service or a namespace.",
        detector: Resources(kubernetes::permissions_by_tags),
    },
    UpgradeNote {
        id: "reserved-labels",
        fix: "Deny the calls of other zones with a MeshTrafficPermission, if they must not reach \
              it.",
        detector: Partial {
            detect: kubernetes::disabled_sync,
            unchecked: "the tags of Pods and gateways, and the writes of roles, are not checked",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "privileged-resources",
        fix: "Make sure that an administrator wrote it.",
        detector: Resources(identities::privileged_resources),
    },
    UpgradeNote {
        id: "ca-trials",
        fix: "Give the Vault role no_store=true.",
        detector: Resources(identities::vault_trials),
    },
    UpgradeNote {
        id: "generation-budget",
        fix: "Run `ikadactl check` against the first upgraded node, and look for proxies above \
              their budget.",
        detector: Missing {
            reason: "the cost shows only when the new release generates a configuration",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "user-shares",
        fix: "Give parallel pipelines their own users.",
        detector: Missing {
            reason: "the store does not record parallel requests",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "gateway-api-objects",
        fix: "Review the objects that were rejected or ignored, because they take effect.",
        detector: Missing {
            reason: "the objects of Gateway API are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "reference-grants",
        fix: "Add a ReferenceGrant for each backend in another namespace.",
        detector: Missing {
            reason: "the objects of Gateway API are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "unmatched-requests",
        fix: "Give each route on a Service a rule without `matches`.",
        detector: Missing {
            reason: "the objects of Gateway API are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "gateway-role",
        fix: "If you manage the ClusterRole ikada-gateways yourself, extend it first.",
        detector: Missing {
            reason: "the ClusterRole is stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "route-timeouts",
        fix: "Review the `timeouts`, the `retry` and the host names of HTTPRoutes.",
        detector: Missing {
            reason: "the objects of Gateway API are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "plain-text-services",
        fix: "Put the label kuma.io/mesh on each Service that must never be called in plain text.",
        detector: Missing {
            reason: "Pods without a sidecar are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "egress-retries",
        fix: "Apply a MeshRetry for the calls through the egress before `helm upgrade`.",
        detector: Resources(kubernetes::egress_without_retries),
    },
    UpgradeNote {
        id: "replicas-and-ports",
        fix: "Lower `replicas` only to remove members, and declare no port of the sidecar in a \
              Pod.",
        detector: Missing {
            reason: "the specs of StatefulSets and Pods are stored only in Kubernetes",
            may_apply: kubernetes::is_used,
        },
    },
    UpgradeNote {
        id: "kuma-zones",
        fix: "Compare the zone's policies with docs/reference/compatibility.md.",
        detector: Resources(kuma::zones_with_stricter_forms),
    },
    UpgradeNote {
        id: "kuma-development-builds",
        fix: "Replace a development build of Kuma 2 with a release.",
        detector: Resources(kuma::development_proxies),
    },
    UpgradeNote {
        id: "kuma-dp-drain",
        fix: "Restart the proxy after the upgrade, so that it can drain.",
        detector: Resources(kuma::proxies_of_2_13),
    },
    UpgradeNote {
        id: "kumactl-fields",
        fix: "Use ikadactl to remove a field that kumactl 2.13 or 3.0 does not know.",
        detector: Missing {
            reason: "the store does not record the versions of clients",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "rego-negation",
        fix: "Decide the missing value in a rule of its own, and require the value before the \
              `not`.",
        detector: Resources(opa::negations),
    },
    UpgradeNote {
        id: "rego-rejected",
        fix: "Correct the module. Until then an upgraded proxy does not become ready.",
        detector: Resources(opa::rejected_modules),
    },
    UpgradeNote {
        id: "rego-shared-modules",
        fix: "Move modules that belong together into one policy, and delete an OPAPolicy that \
              must not apply.",
        detector: Resources(opa::separated_modules),
    },
    UpgradeNote {
        id: "rego-builtins",
        fix: "Compare the call with docs/reference/rego.md.",
        detector: Partial {
            detect: opa::changed_builtins,
            unchecked: "arithmetic is not checked",
            may_apply: opa::is_used,
        },
    },
    UpgradeNote {
        id: "rego-input",
        fix: "Read the time from its fields `seconds` and `nanos`, and the size as a number.",
        detector: Partial {
            detect: opa::changed_input,
            unchecked: "the store does not record which requests your clients send",
            may_apply: opa::is_used,
        },
    },
    UpgradeNote {
        id: "rego-processes",
        fix: "Give ikada-cp and ikada-dp access to /proc.",
        detector: Missing {
            reason: "the store knows neither the machines' mounts nor the sizes of requests",
            may_apply: opa::is_used,
        },
    },
    UpgradeNote {
        id: "shared-host-names",
        fix: "Let clients resolve a name again if both a HostnameGenerator and a kuma.io/service \
              give it.",
        detector: Missing {
            reason: "the store does not record which address a client uses",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "preloaded-library",
        fix: "Restart an ikada-dp whose reload is rejected.",
        detector: Missing {
            reason: "only a trial on the proxy's machine shows whether Envoy takes the library",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "stopped-applications",
        fix: "If an application's start waits for Envoy's /ready, use `ikada-dp wait`.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "default-retries",
        fix: "To change the retries and ejections of a transparent ikada-dp, write a policy.",
        detector: Missing {
            reason: "only you know whether an application relies on failed connections",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "rate-limit-hosts",
        fix: "Add a limit for the other hosts of the port, if they need one.",
        detector: Resources(traffic::rate_limits_with_tags),
    },
    UpgradeNote {
        id: "open-connections",
        fix: "Let a client reconnect if it must follow a changed TCP route.",
        detector: Missing {
            reason: "only you know whether you rely on a route to close connections",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "zone-token-scope",
        fix: "Name the scope in each POST /tokens/zone.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "offline-zones",
        fix: "Expect `diff` to exit with 3 while a zone is offline, and delete the Zones that are \
              gone.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: has_zones,
        },
    },
    UpgradeNote {
        id: "watch-exit-code",
        fix: "Expect `apply --watch` in a zone to exit with 3 for a write that other zones get.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "check-summary",
        fix: "Read the exit code of `check`, and not its whole first line.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "why-standby",
        fix: "Expect DEPENDS and UNKNOWN from `why` for a call with standby endpoints.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
    UpgradeNote {
        id: "envoy-dump",
        fix: "Adapt tools that read Envoy's configuration dump or control_plane.connected_state.",
        detector: Missing {
            reason: "the cluster does not know your scripts",
            may_apply: always,
        },
    },
];
