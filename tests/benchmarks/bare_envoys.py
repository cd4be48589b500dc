"""Two Envoys with nothing but mutual TLS and HTTP/2 between them: the least that a request through
a mesh can cost.
"""

import json

from tests.system.harness import (
    HUB,
    IS_CA,
    Json,
    Machine,
    Process,
    new_certificate,
    request,
)
from tests.system.harness.hub import (
    PROXY_USER,
)

CLIENT_PORT = 7001
SERVER_PORT = 7002


def typed(name: str, message: str, **fields: object) -> Json:
    return {
        "name": name,
        "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{message}"} | fields,
    }


def address(host: str, port: int) -> Json:
    return {"address": {"socket_address": {"address": host, "port_value": port}}}


def configuration(listen: Json, upstream: Json, chain: Json, cluster: Json) -> str:
    routes = {
        "virtual_hosts": [
            {
                "name": "all",
                "domains": ["*"],
                "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "next"}}],
            }
        ]
    }
    router = typed("router", "filters.http.router.v3.Router")
    manager = "filters.network.http_connection_manager.v3.HttpConnectionManager"
    chain = {
        "filters": [
            typed("http", manager, stat_prefix="http", route_config=routes, http_filters=[router])
        ]
    } | chain
    cluster = {
        "name": "next",
        "load_assignment": {
            "cluster_name": "next",
            "endpoints": [{"lb_endpoints": [{"endpoint": upstream}]}],
        },
    } | cluster
    return json.dumps(
        {
            "static_resources": {
                "listeners": [listen | {"filter_chains": [chain]}],
                "clusters": [cluster],
            }
        }
    )


def start(machine: Machine, app_port: int, concurrency: int) -> list[Process]:
    """Starts the server's Envoy on the hub, and the client's on the machine at `CLIENT_PORT`."""
    folder = machine.folder
    pair = new_certificate(folder, "bare", IS_CA)
    pair.key.chmod(0o644)
    own = {
        "certificate_chain": {"filename": str(pair.cert)},
        "private_key": {"filename": str(pair.key)},
    }
    common = {
        "tls_certificates": [own],
        "validation_context": {"trusted_ca": {"filename": str(pair.cert)}},
    }

    def tls(side: str, **fields: object) -> Json:
        return {
            "transport_socket": typed(
                "tls",
                f"transport_sockets.tls.v3.{side}TlsContext",
                common_tls_context=common,
                **fields,
            )
        }

    options = typed(
        "",
        "upstreams.http.v3.HttpProtocolOptions",
        explicit_http_config={"http2_protocol_options": {}},
    )["typed_config"]
    http2 = {
        "typed_extension_protocol_options": {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": options
        }
    }
    between = address(HUB, SERVER_PORT)

    def launch(name: str, config: str) -> Process:
        flags = ["--disable-hot-restart", "--log-level", "warning", "--concurrency", concurrency]
        command = [folder / "envoy", *flags, "--config-yaml", config]
        envoy = Process(folder, name, *command, user=PROXY_USER)
        envoy.launch()
        return envoy

    application = address("127.0.0.1", app_port)
    downstream = tls("Downstream", require_client_certificate=True)
    server = launch("bare-server", configuration(between, application, downstream, {}))
    with machine.network():
        local = address("127.0.0.1", CLIENT_PORT)
        client = launch("bare-client", configuration(local, between, {}, tls("Upstream") | http2))
        url = f"http://127.0.0.1:{CLIENT_PORT}"
        client.wait_while_running(lambda: request(url).ok, "the bare Envoys answer")
    return [client, server]
