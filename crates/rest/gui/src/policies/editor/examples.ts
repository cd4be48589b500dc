// What the editor begins with for a new resource. The policies select a label that is unlikely to
// exist, so saving one unchanged does no harm.

import { toYaml } from "../../ui/YamlView";
import { KUBERNETES_UID } from "../ownership";
import { editable, type Fields, isFields } from "./document";
import type { Schema } from "./schema";

const targetRef = { kind: "Dataplane", labels: { app: "my-app" } };
const service = { kind: "MeshService", name: "my-backend" };
const outgoing = (conf: object) => ({
  targetRef,
  to: [{ targetRef: { kind: "Mesh" }, default: conf }],
});
const incoming = (conf: object) => ({ targetRef, rules: [{ default: conf }] });
const whole = (conf: object) => ({ targetRef, default: conf });
const route = (rule: object) => ({
  targetRef,
  to: [
    {
      targetRef: service,
      rules: [{ ...rule, default: { backendRefs: [{ ...service, port: 80, weight: 100 }] } }],
    },
  ],
});

const SPECS: Record<string, object> = {
  MeshAccessLog: incoming({ backends: [{ type: "File", file: { path: "/dev/stdout" } }] }),
  MeshCircuitBreaker: outgoing({
    connectionLimits: { maxConnections: 256, maxPendingRequests: 256 },
  }),
  MeshFaultInjection: incoming({ http: [{ abort: { httpStatus: 503, percentage: 10 } }] }),
  MeshHealthCheck: outgoing({ interval: "10s", timeout: "2s", http: { path: "/health" } }),
  MeshHTTPRoute: route({ matches: [{ path: { type: "PathPrefix", value: "/" } }] }),
  MeshLoadBalancingStrategy: outgoing({ loadBalancer: { type: "LeastRequest" } }),
  MeshMetric: whole({
    backends: [{ type: "Prometheus", prometheus: { port: 5670, path: "/metrics" } }],
  }),
  MeshOPA: whole({
    appendPolicies: [
      {
        shadow: true,
        rego: {
          inlineString: 'package reads\nallow if input.attributes.request.http.method == "GET"\n',
        },
      },
    ],
  }),
  MeshPassthrough: whole({
    passthroughMode: "Matched",
    appendMatch: [{ type: "Domain", value: "api.example.com", port: 443, protocol: "tls" }],
  }),
  MeshProxyPatch: whole({
    appendModifications: [
      {
        cluster: { operation: "Patch", match: { origin: "outbound" }, value: "connectTimeout: 3s" },
      },
    ],
  }),
  MeshGlobalRateLimit: incoming({ http: { requestRate: { num: 100, interval: "1s" } } }),
  MeshRateLimit: incoming({ local: { http: { requestRate: { num: 100, interval: "1s" } } } }),
  MeshRetry: outgoing({ http: { numRetries: 3, perTryTimeout: "5s" } }),
  MeshTCPRoute: route({}),
  MeshTimeout: outgoing({ http: { requestTimeout: "10s" } }),
  MeshTLS: incoming({ mode: "Strict" }),
  MeshTrace: whole({
    backends: [{ type: "Zipkin", zipkin: { url: "http://zipkin.example.com:9411/api/v2/spans" } }],
  }),
  MeshExternalService: {
    match: { port: 80, protocol: "http" },
    endpoints: [{ address: "api.example.com", port: 443 }],
    tls: { enabled: true },
  },
};

/** The required fields of a schema, with empty values. */
function skeleton({ properties = {}, required = [], items }: Schema): unknown {
  if (items) return [skeleton(items)];
  return required.length
    ? Object.fromEntries(required.map((name) => [name, skeleton(properties[name] ?? {})]))
    : null;
}

interface Start {
  type: string;
  mesh?: string;
  schema: Schema;
  /** The resource to copy. */
  original?: Fields;
}

function contentOf({ type, mesh, schema }: Start): Fields {
  if (type === "MeshTrafficPermission")
    return {
      spec: incoming({
        allow: [{ spiffeID: { type: "Exact", value: `spiffe://${mesh}/my-client` } }],
      }),
    };
  if (type === "Mesh")
    return {
      meshServices: { mode: "Exclusive" },
      mtls: { enabledBackend: "ca-1", backends: [{ name: "ca-1", type: "builtin" }] },
    };
  const { spec, data } = schema.properties ?? {};
  return spec ? { spec: SPECS[type] ?? skeleton(spec) } : data ? { data: "" } : {};
}

export function startingText(start: Start): string {
  const { type, mesh, original } = start;
  // The control plane sets the others, and they name the original's place.
  const own = Object.entries(isFields(original?.labels) ? original.labels : {}).filter(
    ([key]) => key !== KUBERNETES_UID && !/kuma\.io\/(?!effect$)/.test(key),
  );
  const resource = {
    ...(original ?? contentOf(start)),
    type,
    mesh,
    name: null,
    labels: own.length ? Object.fromEntries(own) : undefined,
  };
  return toYaml(editable(resource)).replace(/^([ -]*[\w-]+:) null$/gm, "$1 ");
}
