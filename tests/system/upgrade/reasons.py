"""Why an installation differs after its upgrade from the last release.

A pattern matches a whole line of `differences`. Empty REASONS when LAST_RELEASE moves.
"""

CHECK = r"/check -ojson on \w+/output"
FINDING = rf"{CHECK}/checks/\d+/findings"
STATUS = r"/cluster status --check -ojson on"
MEMBER = r"/cluster (status --check|members) -ojson on \w+/output/(members|items)/1 \w+"
INSIGHT = r"/inspect [^/]+/output/items/[^/]+/\w+Insight"
LIMITS = r"circuitBreakers/thresholds/0"
SERVER_LIMITS = rf"/proxy running in [\w-]+/Cluster/localhost:8080/{LIMITS}"
OFFLINE_SERVICE = r'(MeshService|service) "(batch|client|edge|web-v2)(-\w+)?" in mesh "[\w-]+"'

# These values change with the time, or with any restart of a node.
VOLATILE = (
    rf'{CHECK}/time: ".+" -> ".+"',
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
    "An ingress answers the probes of sidecars": (
        (
            r"/proxy ingress/Listener/[^/]+/filter_chains/#\w+: absent -> "
            r'\{"filter_chain_match": \{"server_names": \["(small|large)\.probe\.ikada"\].+'
        ),
    ),
    "A probe confirms a path between zones, and confirmed paths come last": (
        rf'{CHECK}/zonePaths/east/state: "noTraffic" -> "reached"',
        rf'{CHECK}/zonePaths/\w+/detail: "no recent call .+" -> ".+ probes? .+"',
        rf"{CHECK}/zonePaths: the order has changed",
    ),
    "With ikada-dp, a server takes more than Envoy's 1,024 connections and requests": (
        rf"{SERVER_LIMITS}/maxConnections: absent -> 65536",
        rf"{SERVER_LIMITS}/maxRequests: absent -> 8192",
        rf"{SERVER_LIMITS}/maxPendingRequests: absent -> 1024",
    ),
    "With ikada-dp, the default maxRetries does not limit a service that has a standby zone": (
        (
            rf"/proxy running in mesh-(convert|mtls)/Cluster/web/{LIMITS}/retryBudget: "
            r'absent -> \{"minRetryConcurrency": 4294967295\}'
        ),
    ),
    "While many proxies are offline, check does not know whether their services are down": (
        rf"{FINDING}/service-down {OFFLINE_SERVICE}: .+ -> absent",
        rf'{FINDING}/proxies-unknown {OFFLINE_SERVICE}: absent -> .+"severity": "critical".+',
    ),
    "A service without a connected proxy may only have lost the control plane": (
        rf'{FINDING}/service-down [^/]+/message: "it is down: .+" -> "it is down, unless .+"',
    ),
    "The status warns, and still succeeds, after a quarter of the proxies have left": (
        rf'{STATUS} east/output/health/summary: "healthy: .+" -> "unknown: .+"',
        rf'{STATUS} east/output/warnings/0: absent -> "\d+ of \d+ proxies have stopped .+"',
    ),
    "The report of check has new fields for the diagnosis and for advice": (
        rf'{CHECK}/incidents: absent -> .+"cause": "proxy-unreachable".+',
        rf"{CHECK}/notes: absent -> .+",
    ),
    "The status has new fields for the fitness of members": (
        rf"{STATUS} \w+/output/health/countedVoters: absent -> 1",
        rf"{MEMBER}/(counted|fit): absent -> true",
        rf"{MEMBER}/problems: absent -> \[\]",
    ),
    "A global's finding adds the name that a synced resource has in its zone": (
        rf'{FINDING}/protection-gap [^/]+/message: "(.+)" -> "\1 \(it is \S+ in zone \S+\)"',
    ),
    # A proxy that has never connected, as web-v2, counts as an ikada-dp.
    "With ikada-dp, a denial closes only that client's connections, so diff names no drain": (
        (
            r"/diff [^/]+/output/impact/proxies/[\w-]+ (running|web-v2)/drains: "
            r'\[\{[^{]+"a client that is allowed now may be denied"\}\] -> absent'
        ),
    ),
    "An insight says which keys its proxy depends on": (
        rf"{INSIGHT}/metadata/ikada\.keys: absent -> .+",
    ),
    "A zone announces that it knows last resorts": (
        rf'{INSIGHT}/sync/capabilities/\d+: absent -> "xds:LastResorts"',
    ),
    "ZONE/NAME in why no longer matches a MeshMultiZoneService, which is in no zone": (
        (
            r"/why transparent west/web -ojson in multizone-traffic/output/calls/"
            r"MeshMultiZoneService web:80: .+ -> absent"
        ),
    ),
}
