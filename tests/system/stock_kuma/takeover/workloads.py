"""The meshes on the global, and the objects of each mesh's namespace in the zone `east`.

Each namespace has a `client` and a `web`. The Pod of `web` serves several Services, which saves
Pods. `client` may not call the Service `admin`. It keeps a TCP connection to the Service `echo` and
a stream from `events`, whose Pod `feed` is replaced only at the end.
"""

from tests.system.harness import Json, kuma_mesh, resource
from tests.system.harness.kubernetes import HOST, manifest
from tests.system.kubernetes.gateways import CLASS, GATEWAY_API, http_route, service_parent
from tests.system.kubernetes.images import EXAMPLE_IMAGE
from tests.system.kubernetes.move import builtin_gateway
from tests.system.kubernetes.objects import INJECTED, SYSTEM, custom

# `legacy` has neither MeshServices nor retries. `bank` has a MeshIdentity. It has no Gateway,
# because Kuma's gateways use an identity only for backends that Gateway API does not generate.
MESH_OF_NAMESPACE = {"shop": "default", "legacy": "legacy", "bank": "bank"}
TARGET_PORTS = {"web": 8080, "routed": 8081, "admin": 8082}
FEED_PORTS = {"events": 8080, "echo": 8081}
EXTERNAL_PORT = 8090
# The namespace and the name of each gateway's Deployment.
GATEWAYS = (("shop", "edge"), ("shop", "gw"), ("legacy", "gw"))

SERVER_SCRIPT = r"""
mkdir -p /www/cgi-bin
cat > /www/cgi-bin/index.cgi <<'END'
#!/bin/sh
[ "$REQUEST_METHOD" = GET ] || read -r posted
printf 'Content-Type: text/plain\r\n\r\n%s answers via %s\n%s\n' "$HOSTNAME" "$HTTP_X_VIA" "$posted"
END
chmod +x /www/cgi-bin/index.cgi
trap exit TERM
for port; do httpd -f -p $port -h /www & done
wait
"""
FEED_SCRIPT = r"""
mkdir -p /www/cgi-bin
cat > /www/cgi-bin/index.cgi <<'END'
#!/bin/sh
printf 'Content-Type: text/event-stream\r\n\r\n'
count=0
while echo $((count += 1)); do sleep 1; done
END
chmod +x /www/cgi-bin/index.cgi
trap exit TERM
httpd -f -p $1 -h /www &
nc -ll -p $2 -e /bin/sh -c 'while read -r line; do echo "$line"; done' &
wait
"""
IDLE_SCRIPT = "trap exit TERM; sleep 2147483647 & wait"


def permission_by_id(mesh: str, port: str, *clients: str) -> Json:
    app = "feed" if port in FEED_PORTS else "web"
    allow = [{"spiffeID": {"type": "Exact", "value": f"spiffe://{one}"}} for one in clients]
    spec = {
        "targetRef": {"kind": "Dataplane", "labels": {"app": app}, "sectionName": port},
        "rules": [{"default": {"allow": allow}}],
    }
    return resource("MeshTrafficPermission", port, spec, mesh)


def permission_by_tag(namespace: str, service: str, *clients: str) -> Json:
    """Under Kuma, an exact `spiffeID` matches no certificate of a builtin CA."""

    def subset(name: str) -> Json:
        return {"kind": "MeshSubset", "tags": {"kuma.io/service": name}}

    spec = {
        "targetRef": subset(f"{service}_{namespace}_svc_8080"),
        "from": [{"targetRef": subset(one), "default": {"action": "Allow"}} for one in clients],
    }
    return resource("MeshTrafficPermission", service, spec, MESH_OF_NAMESPACE[namespace])


def endless_requests(mesh: str) -> Json:
    """The default timeout would end the stream."""
    spec = {
        "targetRef": {"kind": "Dataplane", "labels": {"app": "client"}},
        "to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "0s"}}}],
    }
    return resource("MeshTimeout", "endless", spec, mesh)


def global_resources() -> list[Json]:
    exclusive = {"mode": "Exclusive"}
    bundled = {"autogenerate": {"enabled": True}, "insecureAllowSelfSigned": True}
    identity = {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "bank.example"},
        "provider": {"type": "Bundled", "bundled": bundled},
    }
    external = {
        "match": {"type": "HostnameGenerator", "port": 8080, "protocol": "http"},
        "endpoints": [{"address": HOST, "port": EXTERNAL_PORT}],
    }
    of_shop = [f"{app}_shop_svc" for app in ("client", "edge", "gw")]
    return [
        kuma_mesh("default", meshServices=exclusive, routing={"zoneEgress": True}),
        permission_by_tag("shop", "web", "remote", *of_shop),
        permission_by_tag("shop", "routed", *of_shop),
        permission_by_tag("shop", "admin", "operator"),
        resource("MeshExternalService", "outside", external),
        kuma_mesh(
            "legacy", meshServices={"mode": "Disabled"}, skipCreatingInitialPolicies=["MeshRetry"]
        ),
        permission_by_tag("legacy", "web", "client_legacy_svc", "gw_legacy_svc", "remote"),
        permission_by_tag("legacy", "admin", "operator"),
        {"type": "Mesh", "name": "bank", "meshServices": exclusive},
        resource("MeshIdentity", "main", identity, "bank"),
        permission_by_id("bank", "web", "bank.example/ns/bank/sa/client"),
        permission_by_id("bank", "admin", "bank.example/ns/bank/sa/operator"),
        *(permission_by_tag("shop", name, "client_shop_svc") for name in FEED_PORTS),
        *(permission_by_tag("legacy", name, "client_legacy_svc") for name in FEED_PORTS),
        *(permission_by_id("bank", name, "bank.example/ns/bank/sa/client") for name in FEED_PORTS),
        *(endless_requests(mesh) for mesh in MESH_OF_NAMESPACE.values()),
    ]


def workload(namespace: str, app: str, **container: object) -> list[Json]:
    containers = [{"name": app, "image": EXAMPLE_IMAGE, **container}]
    template = {
        "metadata": {"labels": {"app": app}},
        "spec": {"serviceAccountName": app, "containers": containers},
    }
    spec = {"selector": {"matchLabels": {"app": app}}, "template": template}
    return [
        manifest("v1", "ServiceAccount", app, namespace),
        manifest("apps/v1", "Deployment", app, namespace, spec=spec),
    ]


def service(namespace: str, name: str, app: str, target_port: int) -> Json:
    protocol = "tcp" if name == "echo" else "http"
    port = {"name": name, "port": 8080, "targetPort": target_port, "appProtocol": protocol}
    spec = {"selector": {"app": app}, "ports": [port]}
    return manifest("v1", "Service", name, namespace, spec=spec)


def applications(namespace: str) -> list[Json]:
    injected = manifest("v1", "Namespace", namespace)
    injected["metadata"]["labels"] = INJECTED | {"kuma.io/mesh": MESH_OF_NAMESPACE[namespace]}
    web = workload(
        namespace,
        "web",
        command=["/bin/sh", "-c", SERVER_SCRIPT, "web", *map(str, TARGET_PORTS.values())],
        ports=[{"name": name, "containerPort": port} for name, port in TARGET_PORTS.items()],
        readinessProbe={"httpGet": {"port": 8080}, "periodSeconds": 3, "timeoutSeconds": 10},
        # Without retries, a server must answer until its clients know that it is stopping.
        lifecycle={"preStop": {"sleep": {"seconds": 10}}},
    )
    client = workload(namespace, "client", command=["/bin/sh", "-c", IDLE_SCRIPT])
    feed = workload(
        namespace,
        "feed",
        command=["/bin/sh", "-c", FEED_SCRIPT, "feed", *map(str, FEED_PORTS.values())],
        ports=[{"name": name, "containerPort": port} for name, port in FEED_PORTS.items()],
    )
    services = [
        service(namespace, name, app, port)
        for app, ports in (("web", TARGET_PORTS), ("feed", FEED_PORTS))
        for name, port in ports.items()
    ]
    return [injected, *services, *web, *feed, *client]


def gateway(namespace: str, *ports: int) -> Json:
    listeners = [{"name": f"http-{port}", "port": port, "protocol": "HTTP"} for port in ports]
    spec = {"gatewayClassName": CLASS, "listeners": listeners}
    return manifest(GATEWAY_API, "Gateway", "gw", namespace, spec=spec)


def marking_rule(backend: str, mark: str) -> Json:
    """Returns a rule of an HTTPRoute, after which the backend answers with `via MARK`."""
    header = {"set": [{"name": "x-via", "value": mark}]}
    return {
        "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": header}],
        "backendRefs": [{"name": backend, "port": 8080}],
    }


def public_route(namespace: str) -> Json:
    return http_route(namespace, "public", [{"name": "gw"}], marking_rule("web", "public"))


def inner_route(mark: str = "inner") -> Json:
    parent = service_parent("shop", "routed") | {"port": 8080}
    return http_route("shop", "inner", [parent], marking_rule("routed", mark))


def edge_route() -> Json:
    backend = {"kind": "MeshService", "name": "web", "namespace": "shop", "port": 8080}
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [backend]},
    }
    spec = {
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
    }
    labels = {"kuma.io/origin": "zone", "kuma.io/mesh": "default"}
    return custom("MeshHTTPRoute", "edge", spec, namespace=SYSTEM, labels=labels)


def gateways_and_routes() -> list[Json]:
    return [
        *builtin_gateway(),
        edge_route(),
        gateway("shop", 8080, 8081),
        public_route("shop"),
        inner_route(),
        gateway("legacy", 8080),
        public_route("legacy"),
    ]
