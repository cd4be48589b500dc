"""Why an installation differs after its upgrade from the last release.

A pattern matches a whole line of `differences`. Empty REASONS when LAST_RELEASE moves.
"""

CHECK = r"/check -ojson on \w+/output"
STATUS = r"/cluster status --check -ojson on"
MEMBER = r"/cluster (status --check|members) -ojson on \w+/output/(members|items)/1 \w+"
INSIGHT = r"/inspect [^/]+/output/items/[^/]+/\w+Insight"
CLUSTER = r"/proxy \S+ in [\w-]+/Cluster/[^/]+"
HTTP_OPTIONS = rf"{CLUSTER}/typedExtensionProtocolOptions/[\w.]+HttpProtocolOptions"
HTTP_FILTER = r"/proxy \S+ in [\w-]+/Listener/.+http_connection_manager/typedConfig"
WINDOW_SIZE = r"initial(Connection|Stream)WindowSize: absent -> \d+"
WINDOWS = '"initialConnectionWindowSize": 2147483647, "initialStreamWindowSize": 1048576'
EGRESS_CHAIN = r"/proxy egress/Listener/[^/]+/filter_chains/[^/]+"
HSTS = r"/proxy edge-1 in mesh-gateways/RouteConfiguration/.+/responseHeadersToAdd/0"
DIFF = r"/diff --exit-code -ojson in [\w-]+"
EXPORTED_LABELS = r"/export [^/]+/output/[\w-]+/labels"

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
    "WebSockets pass in Ikada's mode": (
        rf"{HTTP_OPTIONS}/explicitHttpConfig/http2ProtocolOptions/allowConnect: absent -> true",
        rf'{HTTP_FILTER}/http2ProtocolOptions: absent -> \{{"allowConnect": true\}}',
        rf"{HTTP_FILTER}/http2ProtocolOptions/allowConnect: absent -> true",
        rf'{HTTP_FILTER}/upgradeConfigs: absent -> \[\{{"upgradeType": "websocket"\}}\]',
        # A chain that changes gets a new name.
        rf"{EGRESS_CHAIN}: (?!.*websocket).+ -> absent",
        rf'{EGRESS_CHAIN}: absent -> .+"upgrade_type": "websocket".+',
    ),
    "A slow reader stops no other call on its connection": (
        rf"{HTTP_OPTIONS}/explicitHttpConfig/http2ProtocolOptions/{WINDOW_SIZE}",
        rf"{HTTP_FILTER}/http2ProtocolOptions/{WINDOW_SIZE}",
        rf'{HTTP_FILTER}/http2ProtocolOptions: absent -> \{{"allowConnect": true, {WINDOWS}\}}',
    ),
    "Clients share no connection to the application": (
        rf"{HTTP_FILTER}/httpFilters/envoy\.filters\.http\.set_filter_state: absent -> .+",
    ),
    "A gateway accepts HTTP/1.0 in Ikada's mode": (
        rf"{HTTP_FILTER}/httpProtocolOptions/acceptHttp10: absent -> true",
        rf'{HTTP_FILTER}/httpProtocolOptions/defaultHostForHttp10: absent -> "unknown.invalid"',
    ),
    "A gateway keeps the application's HSTS header, and pins no subdomains": (
        rf'{HSTS}/appendAction: "OVERWRITE_IF_EXISTS_OR_ADD" -> "ADD_IF_ABSENT"',
        rf'{HSTS}/header/value: "max-age=31536000; includeSubDomains" -> "max-age=31536000"',
    ),
    "A mode is shown as a word, and not as a release": (
        r'/(get meshes|history|export) .+/labels/ikada\.io/defaults: "0\.5\.0" -> "ikada"',
        rf'{CHECK}/notes/\d+: "Mesh .+ lacks the defaults of .+" -> "Mesh .+ has Kuma\'s mode.+"',
    ),
    "An export names the mode and the choices, because a new Mesh would get others": (
        rf'{EXPORTED_LABELS}: absent -> \{{"ikada\.io/defaults": "kuma", "[^"]+": "allowed"\}}',
        rf'{EXPORTED_LABELS}/ikada\.io/defaults: absent -> "kuma"',
        rf'{EXPORTED_LABELS}/ikada\.io/plain-text: absent -> "allowed"',
    ),
    "There is no production profile that an installation could lack": (
        rf'{CHECK}/notes(/\d+)?: \[?"This installation lacks parts of the production .+',
    ),
    "The global records a zone's tokens, to revoke them when the zone is deleted": (
        rf"{INSIGHT}/sync/tokenIds: absent -> .+",
    ),
    "An insight records the token of its proxy, to revoke it and to tell when it expires": (
        rf'{INSIGHT}/metadata/ikada\.keys/token(Id|Expiry): absent -> ".+"',
    ),
    "A sidecar reports its callers in plain text, and a zone can enforce `plainTextFrom`": (
        rf'{INSIGHT}/plainText: absent -> \{{"ports": .+',
        rf"{INSIGHT}/sync/capabilities/MeshTrafficPermission\.\w+PlainTextFrom: absent -> true",
    ),
    "A node announces that it knows the key of the injection webhook": (
        rf"{INSIGHT}/sync/capabilities/kubernetes:InjectionKey: absent -> true",
    ),
    "`diff` fails for calls that would become unreachable, as behind the broken route": (
        rf"{DIFF}/exit: 2 -> 1",
    ),
    "Some answers have a further field": (
        rf'{DIFF}/output/previewId: absent -> "\w+"',
        r"/history [^/]+/output/newestRevision: absent -> \d+",
        r"/ca status [^/]+/output/authorities/[^/]+/ownSecrets: absent -> \[.+\]",
    ),
    "Every supported `ikada-dp` can close denied connections": (
        rf'{CHECK}/notes/\d+: ".+ that is older or lacks delta .+" -> ".+ that lacks delta .+"',
    ),
}
