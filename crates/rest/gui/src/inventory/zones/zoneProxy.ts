import type { Schemas } from "../../api/client";
import { config } from "../../config";
import { useZoneProxyHealth } from "../common/health";
import { healthIn, type Insight, isConnected, type State, stateOf } from "../proxies/status";

export type ZoneProxyType = "ZoneIngress" | "ZoneEgress";
export type ZoneProxy = Schemas["ZoneIngressOverview"] | Schemas["ZoneEgressOverview"];

/** An egress has a part of the fields of an ingress. */
export const specOf = (proxy: ZoneProxy): Schemas["ZoneIngressOverview"]["zoneIngress"] =>
  "zoneIngress" in proxy ? proxy.zoneIngress : proxy.zoneEgress;

export const insightOf = (proxy: ZoneProxy): Insight | undefined =>
  "zoneIngress" in proxy ? proxy.zoneIngressInsight : proxy.zoneEgressInsight;

/** A zone has the ingresses of the other zones, but not their insights. */
export const isOfOtherZone = ({ labels }: ZoneProxy) =>
  config.mode !== "global" && labels?.["kuma.io/origin"] === "global";

/** Returns a function that gives the state of an ingress or egress. */
export function useZoneProxyState(type: ZoneProxyType) {
  const list = useZoneProxyHealth();
  return (proxy: ZoneProxy): State =>
    isOfOtherZone(proxy)
      ? { text: "In another zone", tone: "neutral" }
      : stateOf(insightOf(proxy), healthIn(list, type, proxy.name));
}

/** What a closed ingress has in place of an advertised address. An old report is not shown. */
export function closedText(proxy: ZoneProxy, state: State): string | undefined {
  if (!("zoneIngress" in proxy) || !proxy.zoneIngress.networking?.closed) return undefined;
  const insight = proxy.zoneIngressInsight;
  if (!insight?.tunnels || !isConnected(insight) || state.tone === "neutral") return "Closed";
  const links = insight.tunnels.links ?? [];
  const up = links.filter((link) => link.state === "up");
  return `Closed, ${up.length} of ${links.length} tunnels up`;
}

export const socket = (address?: string, port?: number) =>
  address && `${address.includes(":") ? `[${address}]` : address}:${port ?? ""}`;
