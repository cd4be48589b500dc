// The state of a proxy, and what is wrong with it.

import type { Schemas } from "../../api/client";
import type { Tone } from "../../ui";
import type { HealthStatus } from "../common/health";
import { SERVICE } from "../common/names";

export type Dataplane = Schemas["DataplaneOverview"];
/** The insight of a zone proxy is the same without a certificate. */
export type Insight = NonNullable<Dataplane["dataplaneInsight"]>;
type Networking = NonNullable<Dataplane["dataplane"]["networking"]>;

export interface State {
  text: string;
  tone: Tone;
}

export interface Problem {
  tone: Tone;
  title: string;
  detail: string;
}

interface Streams {
  subscriptions?: { connectTime?: string; disconnectTime?: string }[];
}

export const isConnected = (insight?: Streams) =>
  insight?.subscriptions?.some((stream) => stream.connectTime && !stream.disconnectTime) ?? false;

export function connectionState(insight?: Streams): State {
  if (isConnected(insight)) return { text: "Online", tone: "ok" };
  return insight?.subscriptions?.length
    ? { text: "Offline", tone: "bad" }
    : { text: "Never connected", tone: "neutral" };
}

export const isHealthy = ({
  state = "Ready",
  health,
}: NonNullable<Networking["inbound"]>[number]) =>
  state === "Ready" && (!health || health.ready === true);

/** The ports of the inbounds and zone listeners that are not ready, and the number of all. */
function readiness({ inbound = [], listeners = [], gateway }: Networking = {}) {
  const unready = [
    ...inbound.filter((one) => !isHealthy(one)),
    ...listeners.filter(({ state }) => state === "NotReady"),
  ];
  return {
    unready: gateway ? [] : unready.map(({ port }) => port),
    total: inbound.length + listeners.length,
  };
}

/**
 * The list has the proxies that are not healthy. Only a complete one proves that another proxy is
 * healthy.
 */
export function healthIn(
  list: Schemas["MeshHealth"] | undefined,
  type: string,
  name: string,
): HealthStatus | undefined {
  const listed = list?.proxies.find((proxy) => proxy.type === type && proxy.name === name);
  return (
    listed?.health ?? (list?.omittedProxies === 0 ? { state: "healthy", reason: "" } : undefined)
  );
}

const UNKNOWN: State = { text: "Unknown", tone: "neutral" };

/**
 * The state of a proxy of any kind. `health` is the control plane's, which also knows of dead
 * nodes, cut zones and a lost quorum. Without it, the insight can only prove a fault.
 */
export function stateOf(
  insight: Insight | undefined,
  health: HealthStatus | undefined,
  networking?: Networking,
): State {
  if (health?.state === "unknown") return UNKNOWN;
  if (!isConnected(insight)) return connectionState(insight);
  if (health?.state === "offline") return { text: "Offline", tone: "bad" };
  if (insight?.lastError || insight?.staleAddress) return { text: "Failing", tone: "bad" };
  const { unready, total } = readiness(networking);
  if (!unready.length) return health?.state === "healthy" ? connectionState(insight) : UNKNOWN;
  return unready.length === total
    ? { text: "Unhealthy", tone: "bad" }
    : { text: "Degraded", tone: "warn" };
}

export const proxyState = ({ dataplane, dataplaneInsight }: Dataplane, health?: HealthStatus) =>
  stateOf(dataplaneInsight, health, dataplane.networking);

export function proxyType({ dataplane: { networking } }: Dataplane): string {
  if (networking?.gateway)
    return networking.gateway.type === "BUILTIN" ? "Builtin gateway" : "Delegated gateway";
  const listeners = new Set(networking?.listeners?.map(({ type }) => type));
  if (listeners.size > 1) return "Zone ingress and egress";
  return listeners.has("ZoneIngress") ? "Zone ingress" : listeners.size ? "Zone egress" : "Sidecar";
}

export function servicesOf({ dataplane: { networking } }: Dataplane): string[] {
  return [
    ...new Set(
      [networking?.gateway, ...(networking?.inbound ?? [])].flatMap(
        (port) => port?.tags?.[SERVICE] ?? [],
      ),
    ),
  ];
}

/** `ikada-dp` reports the version of `kuma-dp` that it stands in for, and its own in the tag. */
export function sidecarVersion(insight?: Insight): string {
  const program = insight?.subscriptions?.at(-1)?.version?.kumaDp;
  if (program?.gitTag?.startsWith("ikada-dp-"))
    return program.gitTag.replace("ikada-dp-", "ikada-dp ");
  return program?.version ? `kuma-dp ${program.version}` : "";
}

/** Kuma renews a certificate only after four fifths of its life, so nine tenths are overdue. */
function certificateProblem({ mTLS }: Insight, now: number): Problem[] {
  const [issued, expires] = [
    Date.parse(mTLS?.lastCertificateRegeneration ?? ""),
    Date.parse(mTLS?.certificateExpirationTime ?? ""),
  ];
  const advice = "Check the mesh's CA, and the log of the node that the proxy is connected to.";
  if (expires <= now)
    return [
      {
        tone: "bad",
        title: "Certificate expired",
        detail: `Other proxies reject its connections. ${advice}`,
      },
    ];
  if (expires - now < (expires - issued) / 10)
    return [
      {
        tone: "warn",
        title: "Certificate expires soon",
        detail: `It should have been renewed. ${advice}`,
      },
    ];
  return [];
}

/** Words a NACK, which begins with a type URL and the names of the resources. */
export function plainError(error: string): string {
  const [, type = "", list = "", reason] =
    /^type\.googleapis\.com\/[\w.]+\.(\w+) \[(.*?)\] rejected: (.*)$/s.exec(error) ?? [];
  if (reason === undefined) return error;
  const [first, ...others] = [...list.matchAll(/"([^"]*)"/g)].map(([, name]) => name);
  const what =
    first === undefined
      ? `a ${type}`
      : `the ${type} ${first}${others.length ? ` and ${others.length} more` : ""}`;
  return `Envoy rejected ${what}: ${reason}`;
}

/**
 * What is wrong with a connected proxy of any kind. The insight of one that has gone describes the
 * past.
 */
export function insightProblems(insight: Insight | undefined, now = Date.now()): Problem[] {
  if (!insight || !isConnected(insight)) return [];
  const { kumaDp, envoy } = insight.subscriptions?.at(-1)?.version ?? {};
  const problems = certificateProblem(insight, now);
  if (insight.lastError) {
    const title = insight.lastError.startsWith("two proxies are called")
      ? "Duplicate name"
      : "Configuration not applied";
    problems.unshift({ tone: "bad", title, detail: plainError(insight.lastError) });
  }
  if (insight.staleAddress) {
    const detail = `It now connects from another address, but its clients are sent to ${insight.staleAddress}. Correct its address, and restart it.`;
    problems.unshift({ tone: "bad", title: "Stale address", detail });
  }
  for (const detail of insight.warnings ?? [])
    problems.push({ tone: "warn", title: "Envoy cannot apply a policy", detail });
  if (kumaDp?.version?.startsWith("2.") && !kumaDp.kumaCpCompatible) {
    problems.push({
      tone: "warn",
      title: "Unsupported sidecar",
      detail: `It runs kuma-dp ${kumaDp.version}. Run ikada-dp, or kuma-dp 2.13 or 2.14.`,
    });
  }
  if (envoy?.version && !envoy.kumaDpCompatible) {
    problems.push({
      tone: "warn",
      title: "Unsupported Envoy",
      detail: `Its sidecar does not support Envoy ${envoy.version}.`,
    });
  }
  return problems;
}

export function proxyProblems(proxy: Dataplane, now = Date.now()): Problem[] {
  const problems = insightProblems(proxy.dataplaneInsight, now);
  const { unready } = readiness(proxy.dataplane.networking);
  if (unready.length && isConnected(proxy.dataplaneInsight)) {
    const ports = `${unready.length > 1 ? "ports" : "port"} ${unready.join(", ")}`;
    problems.push({
      tone: "warn",
      title: "Port not ready",
      detail: `Clients send nothing to ${ports}. Check the application and its service probe.`,
    });
  }
  return problems;
}
