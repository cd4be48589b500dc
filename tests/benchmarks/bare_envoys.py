"""Two Envoys with nothing but mutual TLS between them: the least that a call through a mesh can
cost. They carry HTTP requests over HTTP/2, or opaque TCP.
"""

import contextlib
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


def http_filter() -> Json:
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
    return typed("http", manager, stat_prefix="http", route_config=routes, http_filters=[router])


def tcp_filter() -> Json:
    return typed("tcp", "filters.network.tcp_proxy.v3.TcpProxy", stat_prefix="tcp", cluster="next")


def configuration(listen: Json, upstream: Json, chain: Json, cluster: Json) -> str:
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


def start(
    machine: Machine,
    app_port: int,
    concurrency: int,
    server_machine: Machine | None = None,
    is_http: bool = True,
) -> list[Process]:
    """Starts the client's Envoy on the machine at `CLIENT_PORT`. The server's is on the hub unless
    it has a machine.
    """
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
    between = address(server_machine.address if server_machine else HUB, SERVER_PORT)
    chain = {"filters": [http_filter() if is_http else tcp_filter()]}

    def launch(name: str, config: str) -> Process:
        flags = ["--disable-hot-restart", "--log-level", "warning", "--concurrency", concurrency]
        command = [folder / "envoy", *flags, "--config-yaml", config]
        envoy = Process(folder, name, *command, user=PROXY_USER)
        envoy.launch()
        return envoy

    application = address("127.0.0.1", app_port)
    downstream = tls("Downstream", require_client_certificate=True)
    with server_machine.network() if server_machine else contextlib.nullcontext():
        server = launch("bare-server", configuration(between, application, chain | downstream, {}))
    with machine.network():
        local = address("127.0.0.1", CLIENT_PORT)
        upstream = tls("Upstream") | (http2 if is_http else {})
        client = launch("bare-client", configuration(local, between, chain, upstream))
        url = f"http://127.0.0.1:{CLIENT_PORT}"
        client.wait_while_running(lambda: request(url).ok, "the bare Envoys answer")
    return [client, server]
