"""Why an installation differs after its upgrade from the last release.

A pattern matches a whole line of `differences`. Empty REASONS when LAST_RELEASE moves.
"""

CHECK = r"/check -ojson on \w+/output"
STATUS = r"/cluster status --check -ojson on"
MEMBER = r"/cluster (status --check|members) -ojson on \w+/output/(members|items)/1 \w+"
INSIGHT = r"/inspect [^/]+/output/items/[^/]+/\w+Insight"
CLUSTER = r"/proxy \S+ in [\w-]+/Cluster/[^/]+"
APPLICATION_CLUSTER = r"/proxy \S+ in [\w-]+/Cluster/localhost:\d+"
INGRESS_CLUSTER = r"/proxy ingress/Cluster/[^/]+"
HTTP_OPTIONS = rf"{CLUSTER}/typedExtensionProtocolOptions/[\w.]+HttpProtocolOptions"
ROUTES = r"/proxy [^/]+/Listener/.+/routeConfig"
RETRIED = "retriable-headers,connect-failure,refused-stream"

# These values change with the time, or with any restart of a node.
VOLATILE = (
    rf'{CHECK}/time: ".+" -> ".+"',
    rf"{CHECK}/incidents/proxy-unreachable/.+/since: \d+ -> \d+",
    rf"{STATUS} \w+/output/term: \d+ -> \d+",
    rf"{MEMBER}/applied: \d+ -> \d+",
    rf'{INSIGHT}/[\w/-]+([tT]ime|InstanceId|lastCertificateRegeneration): (absent|".+") -> ".+"',
    rf"{INSIGHT}/mTLS/certificateRegenerations: .+",
    rf"{INSIGHT}/subscriptions/[\w-]+: absent -> .+",
    rf"{INSIGHT}/subscriptions/[\w-]+/(config|status/[\w/]+): .+",
    # The version is the same until a release is prepared.
    rf'{MEMBER}/version: ".+" -> ".+"',
)

REASONS = {
    "An ejection no longer grows to 5 minutes": (
        rf'{CLUSTER}/outlierDetection/maxEjectionTime: absent -> "10s"',
        rf'{INGRESS_CLUSTER}/outlier_detection/max_ejection_time: absent -> "10s"',
    ),
    "Every unreachable instance can be ejected, however many there are": (
        rf"{CLUSTER}/outlierDetection/maxEjectionPercent: 50 -> 100",
    ),
    "Envoy's workers learn of an ejection at once, and not after a second": (
        rf'{CLUSTER}/commonLbConfig: absent -> \{{"updateMergeWindow": "0s"\}}',
        rf'{INGRESS_CLUSTER}/common_lb_config/update_merge_window: absent -> "0s"',
    ),
    "The kernel's timeout finds a dead peer, because HTTP/2 pings cut long gRPC calls": (
        rf"{HTTP_OPTIONS}/explicitHttpConfig/\w+/connectionKeepalive: .+ -> absent",
        rf'{CLUSTER}/upstreamBindConfig: absent -> .+"20000", "level": "6", "name": "18".+',
    ),
    "An application's own error is repeated once, and not five times": (
        rf'{HTTP_OPTIONS}/httpFilters: absent -> \[\{{"name": "ikada\.attempt".+',
        rf'{ROUTES}/responseHeadersToRemove/1: absent -> "x-ikada-attempt"',
        rf"{ROUTES}/.+/retryPolicy/retriableHeaders/x-ikada-attempt: absent -> .+",
        rf'{ROUTES}/.+/retryPolicy/retryOn: "{RETRIED},gateway-error" -> "{RETRIED},reset"',
        rf'/why .+/retryOn: "{RETRIED},gateway-error" -> "{RETRIED},reset,first-gateway-error"',
    ),
    "A sidecar closes an idle connection before its application does, which lost POSTs": (
        rf'{APPLICATION_CLUSTER}/.+/commonHttpProtocolOptions/idleTimeout: "7200s" -> "1s"',
    ),
    "A note, which leaves the exit code alone, lists what the production profile would add": (
        rf'{CHECK}/notes(/\d+)?: absent -> \[?"This installation lacks parts of the production .+',
    ),
    "An insight says which keys its proxy depends on, for their rotation": (
        rf"{INSIGHT}/metadata/ikada\.keys: absent -> .+",
    ),
}
