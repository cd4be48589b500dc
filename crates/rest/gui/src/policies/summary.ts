// What policies select and configure, in a few words.

import type { Resource } from "../api/client";

export interface TargetRef {
  kind?: string;
  name?: string;
  namespace?: string;
  labels?: Record<string, string>;
  tags?: Record<string, string>;
  sectionName?: string;
  proxyTypes?: string[];
}

type Selectors = { match?: Record<string, string> }[];

export interface Policy extends Resource {
  spec?: {
    targetRef?: TargetRef;
    to?: { targetRef?: TargetRef }[];
    from?: { targetRef?: TargetRef }[];
    rules?: unknown[];
  };
  // Legacy policies have these instead.
  sources?: Selectors;
  destinations?: Selectors;
  selectors?: Selectors;
}

const pairs = (labels: Record<string, string> = {}) =>
  Object.entries(labels)
    .map(([key, value]) => `${key.replace(/^kuma\.io\//, "")}=${value}`)
    .join(", ");

/** "Dataplane app=web", or "MeshService web". */
export function describeTarget({
  kind = "Mesh",
  name,
  labels = {},
  tags,
  sectionName,
  proxyTypes,
}: TargetRef = {}): string {
  const { "kuma.io/display-name": shown, ...others } = labels;
  const types = proxyTypes?.length ? `(${proxyTypes.join(", ")})` : "";
  return [
    kind,
    name ?? shown,
    pairs({ ...others, ...tags }),
    sectionName && `section ${sectionName}`,
    types,
  ]
    .filter(Boolean)
    .join(" ");
}

/**
 * Whether a reference of a policy names a service. One that is known only by its tag has the type
 * ServiceInsight.
 */
export function names(
  { kind, name, namespace, labels }: TargetRef,
  service: Resource,
  policy: Resource,
): boolean {
  const own = service.labels ?? {};
  if (kind !== (service.type === "ServiceInsight" ? "MeshService" : service.type)) return false;
  if (!name) return !!labels && Object.entries(labels).every(([key, value]) => own[key] === value);
  if (service.type === "ServiceInsight") return name === service.name;
  // A name is looked up in the policy's own namespace, and a zone's policy reaches only that zone.
  const [space, zone] = [
    namespace ?? policy.labels?.["k8s.kuma.io/namespace"],
    policy.labels?.["kuma.io/zone"],
  ];
  const isNear =
    space === own["k8s.kuma.io/namespace"] &&
    (!zone || !own["kuma.io/zone"] || zone === own["kuma.io/zone"]);
  return name === service.name || (name === own["kuma.io/display-name"] && isNear);
}

const matches = (selectors: Selectors = []) => selectors.map(({ match }) => pairs(match));

/** Which proxies a policy selects. */
export function appliesTo(policy: Policy): string[] {
  if (policy.selectors) return matches(policy.selectors);
  return policy.sources ? matches(policy.sources) : [describeTarget(policy.spec?.targetRef)];
}

/** Which of their traffic it configures. */
export function traffic({ spec, destinations }: Policy): string[] {
  const each = (word: string, items: { targetRef?: TargetRef }[] = []) =>
    items.map(({ targetRef }) => `${word} ${describeTarget(targetRef)}`);
  const parts = [
    ...each("To", spec?.to),
    ...each("From", spec?.from),
    ...matches(destinations).map((match) => `To ${match}`),
  ];
  return [...new Set(spec?.rules?.length ? ["Incoming", ...parts] : parts)];
}

export const PURPOSES: Record<string, string> = {
  MeshTrafficPermission: "Allows or denies clients. With mTLS, the default is to deny.",
  MeshTLS: "Sets strict or permissive mTLS, TLS versions and ciphers.",
  MeshOPA: "Lets Rego modules allow or deny HTTP requests.",
  MeshPassthrough: "Sets what a transparent proxy may reach outside the mesh.",
  MeshHTTPRoute: "Routes, splits, rewrites, redirects and mirrors requests.",
  MeshTCPRoute: "Routes and splits connections.",
  MeshLoadBalancingStrategy: "Sets the balancer, hashing and preferred localities.",
  MeshTimeout: "Sets connection and request timeouts.",
  MeshRetry: "Retries failed requests and connections.",
  MeshCircuitBreaker: "Limits connections, and ejects failing endpoints.",
  MeshHealthCheck: "Probes endpoints, and ejects those that fail.",
  MeshRateLimit: "Limits requests and connections per proxy.",
  MeshGlobalRateLimit: "Limits the requests of all instances of a service together.",
  MeshFaultInjection: "Delays, aborts or throttles requests.",
  MeshAccessLog: "Logs to a file, over TCP or to OpenTelemetry.",
  MeshTrace: "Sends spans to Zipkin, Datadog or OpenTelemetry.",
  MeshMetric: "Exposes the metrics of Envoy and the application.",
  MeshProxyPatch: "Edits the generated configuration, after all other policies.",
};

/** Makes a sentence of one of the API's clauses. */
export const sentence = (text: string) =>
  `${text.charAt(0).toUpperCase()}${text.slice(1)}${/[.?!]$/.test(text) ? "" : "."}`;
