"""The rows of the benchmark. Those of a setup run in this order.

`{files}` is the folder of `files.write_files`. The other placeholders are in `files.company_names`
and in the setups. `$CTL` is ikadactl.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from . import answers
from .feature import Feature, SetupName

# The budgets in CPU seconds.
ONE_ANSWER = 0.2
ALL_FILES = 10
ALL_FILES_UNCHANGED = 2

MESH = "/meshes/default"
PROXY = f"{MESH}/dataplanes/{{proxy}}"
ALL = "-f {files}/policies -f {files}/dataplanes"
PRUNE = "--prune repo=platform"
# The exit codes of a command that reports findings with them.
FINDINGS = (0, 1, 2)
RISKS = (0, 2, 3)
CURL_TIMEOUT = 28

USER_TOKEN = "$CTL generate user-token --name jane --valid-for 1h > token"
BACKUP = "$CTL cluster snapshot save backup"
RESTORED = f"{BACKUP}; $CTL cluster snapshot restore backup --data-dir data --copy"
CONFIGURED = "$CTL config control-planes add --name one --address $IKADA_API_URL"
TENTH_APPLIED = "$CTL apply -f {files}/tenth.yaml"
TIMEOUT_APPLIED = "$CTL apply -f {files}/timeout.yaml"

about_one = partial(Feature, budget=ONE_ANSWER)
small_write = partial(Feature, budget=ONE_ANSWER, writes=True)
large_write = partial(Feature, writes=True, spoils=True)
# The next row needs what it writes.
leading_write = partial(Feature, writes=True)
unchanged = partial(Feature, budget=ALL_FILES_UNCHANGED, matches_files=True)


def first(feature: Feature) -> Feature:
    return replace(feature, name=f"{feature.name}.first", is_first=True, in_kuma=False)


def first_and_later(feature: Feature) -> Iterator[Feature]:
    yield first(feature)
    yield feature


def abandoned(name: str, call: str, body: str = "") -> Feature:
    name = f"{name}.abandoned"
    return Feature(name, call, body=body, exit_codes=FINDINGS, is_abandoned=True)


def in_setup(setup: SetupName, *features: Feature) -> Iterator[Feature]:
    for feature in features:
        yield replace(feature, setup=setup)


def diff(name: str, file: str, budget: float | None = None, is_mesh_wide: bool = False) -> Feature:
    verify = answers.affects_every_sidecar if is_mesh_wide else answers.has_whole_impact
    call = f"diff -f {{files}}/{file}.yaml -o json"
    return Feature(name, call, budget=budget, exit_codes=(0, 1, 3), verify=verify)


WHY = about_one("why", "why {client} {service} -o json", verify=answers.allows_the_call)
CHECK = Feature(
    "check",
    "check -o json",
    exit_codes=FINDINGS,
    verify=answers.has_checked_all_policies,
    resumes=True,
)
PORTS = about_one(
    "gui-proxy-ports", f"GET {PROXY}/_ports?direction=outbound&size=50", verify=answers.has_ports
)
EFFECTS = Feature(
    "gui-effects", f"GET {MESH}/_effects", verify=answers.has_all_effects, resumes=True
)
DIFF_ROUTE = diff("diff-route", "route", ONE_ANSWER, is_mesh_wide=True)
APPLY_ONE = small_write(
    "apply-permission", "apply -f {files}/permission.yaml", verify=answers.warns_of_nothing_unknown
)

# Commands whose cost does not depend on the mesh.
SMALL_COMMANDS = [
    Feature("version", "version", in_kuma=True),
    Feature("completion", "completion bash", in_kuma=True),
    Feature("explain", "explain meshtimeout --recursive"),
    Feature("install-control-plane", "install control-plane"),
    Feature("install-crds", "install crds"),
    Feature("config-view", "config view", before=CONFIGURED),
    Feature("config-list", "config control-planes list", before=CONFIGURED),
    Feature("config-add", "config control-planes add --name one"),
    Feature("config-switch", "config control-planes switch --name one", before=CONFIGURED),
    Feature("config-remove", "config control-planes remove --name one", before=CONFIGURED),
    Feature("login", "login --token-file token", before=USER_TOKEN),
    Feature("logout", "logout", before=f"{USER_TOKEN}; $CTL login --token-file token"),
    Feature("auth-whoami", "auth whoami"),
    about_one("auth-can-i", "auth can-i -f {files}/permission.yaml"),
    Feature(
        "generate-dataplane-token",
        "generate dataplane-token --name {proxy} --valid-for 1h",
        in_kuma=True,
    ),
    Feature("generate-user-token", "generate user-token --name jane --valid-for 1h", in_kuma=True),
    Feature("generate-signing-key", "generate signing-key"),
    Feature("generate-encryption-key", "generate encryption-key"),
    Feature("token-list", "token list"),
    Feature("token-revoke", "token revoke --file token", before=USER_TOKEN, writes=True),
    small_write("enroll", "enroll {service} --port 8080/http"),
    Feature("cluster-status", "cluster status"),
    Feature("cluster-members", "cluster members"),
    Feature("cluster-tune", "cluster tune"),
    Feature("cluster-adopt-ca", "cluster adopt-ca", writes=True),
    Feature("cluster-join-token-create", "cluster join-token create", writes=True),
    Feature("cluster-join-token-list", "cluster join-token list"),
]

READS = [
    *first_and_later(WHY),
    about_one("why-hub", "why {hub_client} {hub} -o json", verify=answers.allows_the_call),
    about_one("why-gateway", "why {gateway} {hub}", exit_codes=(0, 2)),
    about_one("get-one", "get meshtimeout {service} -o yaml", in_kuma=True),
    about_one("get-hub-permission", "get meshtrafficpermission {hub} -o yaml", in_kuma=True),
    Feature("get-dataplanes", "get dataplanes"),
    Feature("get-dataplanes-page", "get dataplanes --size 100", in_kuma=True),
    Feature("get-dataplanes-yaml", "get dataplanes -o yaml"),
    Feature("get-permissions-json", "get meshtrafficpermissions -o json"),
    Feature("get-meshservices", "get meshservices -o wide"),
    about_one("get-by-label", "get dataplanes -l app={service}"),
    about_one("describe-timeout", "describe meshtimeout {service}"),
    about_one("describe-permission", "describe meshtrafficpermission {service}"),
    about_one("describe-service", "describe meshservice {service}"),
    about_one("describe-proxy", "describe dataplane {proxy}"),
    Feature("inspect-dataplanes", "inspect dataplanes"),
    about_one("inspect-dataplane", "inspect dataplane {proxy}", in_kuma=True),
    Feature("inspect-machines", "inspect machines"),
    Feature("inspect-meshes", "inspect meshes", in_kuma=True),
    Feature("inspect-services", "inspect services"),
    about_one("inspect-meshgateway", "inspect meshgateway {gateway}", in_kuma=True),
    about_one("inspect-permission", "inspect meshtrafficpermission {service}", in_kuma=True),
    # With this flag, kumactl 2.14 asks for a path that kuma-cp does not have.
    about_one("inspect-timeout", "inspect meshtimeout {team} --new-api"),
    Feature("inspect-mesh-retry", "inspect meshretry all --new-api"),
    Feature("inspect-mesh-access-log", "inspect meshaccesslog all"),
    Feature("events", "events"),
    Feature("history", "history"),
    about_one("history-one", "history meshtimeout {service}"),
    Feature("ca-status", "ca status"),
    Feature("export", "export"),
    Feature(
        "export-proxies", "export --include-proxies", in_kuma=True, kuma_call="export --profile all"
    ),
    Feature("validate", f"validate {ALL}"),
    Feature("support-bundle", "support-bundle bundle.tar.gz"),
    Feature("snapshot-save", "cluster snapshot save backup"),
    Feature("snapshot-verify", "cluster snapshot verify backup", before=BACKUP),
    Feature("snapshot-restore", "cluster snapshot restore backup --data-dir data", before=BACKUP),
    Feature("cluster-recover", "cluster recover --data-dir data --yes", before=RESTORED),
    Feature("convert", "convert"),
    Feature("convert-files", "convert -f {files}/legacy.yaml --accept-traffic-changes"),
    Feature("convert-steps", "convert --steps steps"),
    *first_and_later(CHECK),
    Feature("check-upgrade", "check --upgrade", exit_codes=(0, 1)),
    *first_and_later(Feature("inspect-idle-policies", "inspect idle-policies")),
]

GUI_READS = [
    *first_and_later(PORTS),
    Feature("gui-index", "GET /", in_kuma=True),
    Feature("gui-who-am-i", "GET /who-am-i"),
    Feature("gui-auth", "GET /auth"),
    Feature("gui-permissions", "GET /auth/permissions?mesh=default"),
    Feature(
        "gui-login",
        "POST /auth/session",
        body="@body",
        before=f"""{USER_TOKEN}; printf '{{{{"token": "%s"}}}}' $(cat token) > body""",
    ),
    Feature("gui-logout", "DELETE /auth/session"),
    Feature("gui-kinds", "GET /_resources"),
    Feature("gui-schema", "GET /_schemas/meshtimeouts"),
    Feature("gui-config", "GET /config"),
    Feature("gui-cluster", "GET /cluster"),
    Feature("gui-zone-status", "GET /zone"),
    Feature("gui-storage", "GET /cluster/storage"),
    Feature("gui-watch", "GET /_watch?summary=true --max-time 1", exit_codes=(CURL_TIMEOUT,)),
    Feature("gui-search", "GET /_search?q=invoice"),
    Feature("gui-events", "GET /_events?size=50"),
    Feature("gui-history", "GET /_history?mesh=default&size=50"),
    Feature("gui-global-insight", "GET /global-insight", in_kuma=True),
    Feature("gui-global-insights", "GET /global-insights"),
    Feature("gui-meshes", "GET /meshes?size=50"),
    Feature("gui-mesh", f"GET {MESH}"),
    Feature("gui-mesh-insights", "GET /mesh-insights?size=50", in_kuma=True),
    Feature("gui-mesh-insight", "GET /mesh-insights/default"),
    Feature("gui-ca", f"GET {MESH}/_ca"),
    Feature("gui-health", f"GET {MESH}/_health"),
    Feature("gui-proxies", f"GET {MESH}/dataplanes/_overview?size=50", in_kuma=True),
    Feature(
        "gui-proxies-last",
        f"GET {MESH}/dataplanes/_overview?size=50&offset={{last_page}}",
        in_kuma=True,
    ),
    Feature("gui-proxies-search", f"GET {MESH}/dataplanes/_overview?size=50&search=invoice"),
    Feature("gui-proxies-failing", f"GET {MESH}/dataplanes/_overview?size=50&status=failing"),
    about_one(
        "gui-service-proxies", f"GET {MESH}/dataplanes/_overview?size=50&meshService={{service}}"
    ),
    about_one("gui-proxy", f"GET {PROXY}/_overview", in_kuma=True),
    about_one("gui-proxy-effect", f"GET {PROXY}/_effect"),
    about_one(
        "gui-proxy-inbounds", f"GET {PROXY}/_ports?direction=inbound", verify=answers.has_ports
    ),
    about_one("gui-hub-inbounds", f"GET {MESH}/dataplanes/{{hub_proxy}}/_ports?direction=inbound"),
    about_one("gui-proxy-effective", f"GET {PROXY}/_effective"),
    Feature("gui-proxy-all-ports", f"GET {PROXY}/_ports"),
    Feature("gui-proxy-rules", f"GET {PROXY}/_rules", in_kuma=True),
    Feature("gui-services", f"GET {MESH}/meshservices?size=50", in_kuma=True),
    Feature("gui-tag-services", f"GET {MESH}/service-insights?size=50&type=internal"),
    about_one("gui-service", f"GET {MESH}/meshservices/{{service}}", in_kuma=True),
    about_one(
        "gui-service-hostnames", f"GET {MESH}/meshservices/{{service}}/_hostnames", in_kuma=True
    ),
    about_one("gui-workload", f"GET {MESH}/workloads/{{service}}"),
    about_one("gui-gateway", f"GET {MESH}/meshgateways/{{gateway}}"),
    Feature("gui-gateway-routes", f"GET {MESH}/meshgateways/{{gateway}}/_routes"),
    Feature("gui-policies", f"GET {MESH}/meshtrafficpermissions?size=50", in_kuma=True),
    about_one("gui-policy-effect", f"GET {MESH}/meshtrafficpermissions/{{service}}/_effect"),
    about_one("gui-hub-policy-effect", f"GET {MESH}/meshtrafficpermissions/{{hub}}/_effect"),
    about_one(
        "gui-policy-proxies",
        f"GET {MESH}/meshtimeouts/{{service}}/_resources/dataplanes?size=50",
        in_kuma=True,
    ),
    about_one(
        "gui-policy-health-one", f"GET {MESH}/_policy-health?type=MeshTimeout&name={{service}}"
    ),
    about_one(
        "gui-why",
        f"GET {MESH}/_why?client={{client}}&service={{service}}",
        verify=answers.allows_the_call,
    ),
    about_one("gui-allow", f"GET {MESH}/_allow?client={{hub}}&service={{service}}"),
    Feature("gui-map", f"GET {MESH}/_service-map"),
    Feature("gui-map-declared", f"GET {MESH}/_service-map?declared=true"),
    about_one("gui-map-service", f"GET {MESH}/_service-map?service={{service}}&declared=true"),
    *first_and_later(EFFECTS),
    Feature(
        "gui-policy-health",
        f"GET {MESH}/_policy-health",
        verify=answers.has_all_policy_health,
        resumes=True,
    ),
    Feature("gui-check", "GET /_check", verify=answers.has_checked_all_policies, resumes=True),
]

PREVIEWS = [
    *first_and_later(DIFF_ROUTE),
    diff("diff-permission", "permission", ONE_ANSWER),
    diff("diff-hub-permission", "hub-permission", ONE_ANSWER),
    diff("diff-timeout", "timeout", ONE_ANSWER),
    diff("diff-mesh-timeout", "mesh-timeout", is_mesh_wide=True),
    diff("diff-mesh-denial", "mesh-denial", is_mesh_wide=True),
    diff("diff-tenth", "tenth", ALL_FILES),
    about_one(
        "gui-preview",
        "POST /_preview",
        body="@{files}/permission-preview.json",
        verify=answers.has_whole_impact,
    ),
    unchanged("diff-policies-unchanged", "diff -f {files}/policies"),
    unchanged("diff-all-unchanged", f"diff {ALL} {PRUNE}"),
    Feature("apply-tenth-dry-run", "apply -f {files}/tenth.yaml --dry-run", budget=ALL_FILES),
    unchanged(
        "apply-policies-unchanged", "apply -f {files}/policies.yaml", in_kuma=True, writes=True
    ),
    unchanged("apply-all-unchanged", f"apply {ALL}", writes=True),
    unchanged("prune-all-unchanged", f"apply {ALL} {PRUNE}", writes=True),
]

# Each ends too early to fill a cache, so all share one start.
ABANDONED = [
    replace(abandoned("diff-tenth", "diff -f {files}/tenth.yaml"), is_first=True),
    abandoned("diff-mesh-denial", "diff -f {files}/mesh-denial.yaml"),
    abandoned("apply-all-dry-run", f"apply {ALL} --dry-run"),
    abandoned("check", "check"),
    abandoned("convert-steps", "convert --steps steps"),
    abandoned("gui-effects", f"GET {MESH}/_effects"),
    abandoned("gui-proxy-rules", f"GET {PROXY}/_rules"),
    abandoned("gui-map-declared", f"GET {MESH}/_service-map?declared=true"),
]

WRITES = [
    first(APPLY_ONE),
    replace(
        APPLY_ONE,
        before="$CTL apply -f {files}/policies/{team}.yaml",
    ),
    small_write("apply-hub-permission", "apply -f {files}/hub-permission.yaml", in_kuma=True),
    small_write("apply-timeout", "apply -f {files}/timeout.yaml", in_kuma=True),
    small_write("rollback-one", "rollback meshtimeout {service}", before=TIMEOUT_APPLIED),
    small_write("edit", "edit meshtimeout {service}"),
    small_write("apply-instance", "apply -f {files}/instance.yaml", in_kuma=True),
    small_write(
        "delete-instance",
        "delete dataplane {service}-3",
        before="$CTL apply -f {files}/instance.yaml",
        in_kuma=True,
    ),
    small_write("gui-write", "POST /_batch", body="@{files}/route-batch.json"),
    small_write(
        "delete-route",
        "delete meshhttproute {service}",
        before="$CTL apply -f {files}/route.yaml",
        in_kuma=True,
    ),
    small_write(
        "gui-rollback",
        "POST /_rollback",
        body="@{files}/rollback.json",
        before=TIMEOUT_APPLIED,
    ),
    leading_write("apply-tenth", "apply -f {files}/tenth.yaml", budget=ALL_FILES, in_kuma=True),
    Feature("diff-revision", "diff --revision {revision}", before=TENTH_APPLIED, budget=ALL_FILES),
    Feature(
        "rollback-all",
        "rollback --all --revision {revision} --yes",
        before=TENTH_APPLIED,
        budget=ALL_FILES,
        writes=True,
    ),
    large_write(
        "prune-dataplanes",
        f"apply -f {{files}}/policies {PRUNE} --yes {{in_parts}}",
        budget=ALL_FILES,
    ),
    large_write(
        "convert-legacy",
        "convert --accept-traffic-changes",
        before="$CTL apply -f {files}/legacy.yaml {in_parts}",
    ),
    leading_write(
        "delete-dataplanes", "delete -f {files}/dataplanes --yes {in_parts}", budget=ALL_FILES
    ),
    large_write(
        "delete-mesh",
        "delete mesh default --yes",
        before="$CTL delete -f {files}/dataplanes --ignore-not-found --yes {in_parts}",
    ),
]

FIRST_WRITES = [
    *in_setup(
        SetupName.WORKLOADS,
        Feature("diff-policies-new", "diff -f {files}/policies", budget=ALL_FILES),
        large_write(
            "apply-policies-new",
            "apply -f {files}/policies.yaml {in_parts}",
            budget=ALL_FILES,
            verify=answers.warns_of_nothing_unknown,
            in_kuma=True,
        ),
    ),
    *in_setup(
        SetupName.BLANK,
        large_write(
            "apply-dataplanes-new",
            "apply -f {files}/dataplanes.yaml {in_parts}",
            budget=ALL_FILES,
            in_kuma=True,
        ),
        large_write("apply-all-new", f"apply {ALL} {{in_parts}}", budget=ALL_FILES),
    ),
    *in_setup(
        SetupName.MIGRATION,
        Feature("migrate-dry-run", "migrate --from {source} --prune --dry-run"),
        large_write("migrate", "migrate --from {source} --prune --yes"),
    ),
]

ADOPTION = in_setup(
    SetupName.ADOPTED,
    *first_and_later(
        Feature(
            "adopt-status",
            "adopt status -o json",
            exit_codes=(0, 1),
            verify=answers.has_all_callers,
        )
    ),
    about_one("adopt-status-one", "adopt status {adopted}", exit_codes=(0, 1)),
    Feature("gui-adoption", f"GET {MESH}/_adoption?size=50"),
    Feature("inspect-dataplanes-with-insights", "inspect dataplanes"),
    Feature("gui-health-with-insights", f"GET {MESH}/_health"),
    small_write("adopt-start", "adopt start {service} --yes"),
    small_write("adopt-allow", "adopt allow {adopted} {caller} --yes"),
    small_write(
        "adopt-strict", "adopt strict {adopted} --ignore 198.18.0.0/15 --accept-risks --yes"
    ),
)

ON_A_GLOBAL = [*first_and_later(WHY), DIFF_ROUTE, PORTS, CHECK, EFFECTS, APPLY_ONE]
ZONE_LEFT = "$CTL zone leave --address {east} --yes || true"

ZONES = in_setup(
    SetupName.ZONES,
    *(replace(feature, name=f"global-{feature.name}") for feature in ON_A_GLOBAL),
    Feature("inspect-zones", "inspect zones"),
    Feature("inspect-zoneingresses", "inspect zoneingresses"),
    Feature("inspect-zoneegresses", "inspect zoneegresses"),
    Feature("generate-zone-token", "generate zone-token --zone east --valid-for 1h"),
    Feature("zone-status", "zone status --address {east}"),
    Feature("zone-diff", "zone diff --address {east} --global {global}"),
    Feature("gui-zone-names", "GET /zones?size=1000"),
    Feature("gui-zones", "GET /zones/_overview?size=50"),
    Feature("gui-zone", "GET /zones/east/_overview"),
    Feature("gui-zone-proxy-health", "GET /_zone-proxy-health"),
    Feature("gui-ingresses", "GET /zoneingresses/_overview?size=50"),
    Feature("gui-ingress", "GET /zoneingresses/{ingress}/_overview"),
    leading_write("zone-leave", "zone leave --address {east} --yes"),
    large_write(
        "zone-join", "zone join --address {east} --global {global} --dry-run", before=ZONE_LEFT
    ),
)

TIMEOUT_OF_ALL = "{files}/mesh-timeout.yaml"
SKIP_STORED = "--skip-offline --yes"

CONNECTED = in_setup(
    SetupName.CONNECTED,
    about_one("inspect-dataplane-stats", "inspect dataplane {proxy} --type stats"),
    Feature("inspect-dataplane-config", "inspect dataplane {proxy} --type config"),
    about_one("gui-proxy-stats", f"GET {PROXY}/stats"),
    about_one("gui-proxy-clusters", f"GET {PROXY}/clusters?format=json"),
    about_one("gui-proxy-dump", f"GET {PROXY}/xds?include_eds=true"),
    about_one("gui-proxy-loaded", f"GET {PROXY}/_loaded"),
    replace(CHECK, name="check-connected"),
    Feature("support-bundle-connected", "support-bundle bundle.tar.gz"),
    # Each service has an instance that is not connected, so only `--partial` computes lists.
    Feature("tune", "tune -o json", verify=answers.has_observed_all_workloads),
    Feature(
        "tune-reachable",
        "tune reachable --partial -o json",
        verify=answers.has_all_reachable_lists,
    ),
    about_one(
        "tune-reachable-one",
        "tune reachable {service} --partial -o json",
        verify=answers.has_all_reachable_lists,
    ),
    Feature(
        "tune-permissions",
        "tune permissions -o json",
        exit_codes=RISKS,
        verify=answers.has_observed_all_proxies,
    ),
    Feature(
        "gui-least-privilege",
        f"GET {MESH}/_permissions?timeLimit=600",
        verify=answers.has_observed_all_proxies,
    ),
    Feature("apply-wait", f"apply -f {TIMEOUT_OF_ALL} --wait", writes=True),
    Feature("inspect-propagation", "inspect propagation"),
    Feature("gui-propagation", "GET /_propagation?last=64"),
    Feature("gui-rollout", "GET /_rollout?revision=1&meshes=default"),
    Feature("ca-rotate", f"ca rotate {SKIP_STORED}", writes=True),
    Feature("ca-start", "ca start --yes", writes=True),
    Feature(
        "ca-switch", f"ca switch {SKIP_STORED}", before="$CTL ca start --yes || true", writes=True
    ),
    Feature(
        "ca-finish",
        f"ca finish {SKIP_STORED}",
        before=f"$CTL ca start --yes || true; $CTL ca switch {SKIP_STORED}",
        writes=True,
    ),
    Feature("ca-abort", f"ca abort {SKIP_STORED}", before="$CTL ca start --yes", writes=True),
    # The node goes on reading the proxies after these, which would count for later rows.
    Feature("top", "top -o json", verify=answers.has_rates, resumes=True),
    about_one("top-service", "top {service} -o json"),
    Feature("top-large-service", "top all -o json"),
    Feature("gui-top", f"GET {MESH}/_top"),
    Feature("gui-map-connected", f"GET {MESH}/_service-map"),
    Feature(
        "gui-watched-write",
        "POST /_batch/watch",
        body="@{files}/watched-write.json",
        writes=True,
    ),
)

FEATURES = [
    *READS,
    *SMALL_COMMANDS,
    *GUI_READS,
    *PREVIEWS,
    *ABANDONED,
    *WRITES,
    *FIRST_WRITES,
    *ADOPTION,
    *ZONES,
    *CONNECTED,
]
