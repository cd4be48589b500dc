import type { Schemas } from "../../api/client";
import { config } from "../../config";
import { connectionState, type Insight, type State } from "../proxies/status";

export type ZoneProxyType = "ZoneIngress" | "ZoneEgress";
export type ZoneProxy = Schemas["ZoneIngressOverview"] | Schemas["ZoneEgressOverview"];

/** An egress has a part of the fields of an ingress. */
export const specOf = (proxy: ZoneProxy): Schemas["ZoneIngressOverview"]["zoneIngress"] =>
  "zoneIngress" in proxy ? proxy.zoneIngress : proxy.zoneEgress;

export const insightOf = (proxy: ZoneProxy): Insight | undefined => ("zoneIngress" in proxy ? proxy.zoneIngressInsight : proxy.zoneEgressInsight);

/** A zone has the ingresses of the other zones, but not their insights. */
export const isOfOtherZone = ({ labels }: ZoneProxy) => config.mode !== "global" && labels?.["kuma.io/origin"] === "global";

export const zoneProxyState = (proxy: ZoneProxy): State =>
  isOfOtherZone(proxy) ? { text: "In another zone", tone: "neutral" } : connectionState(insightOf(proxy));

export const socket = (address?: string, port?: number) => address && `${address.includes(":") ? `[${address}]` : address}:${port ?? ""}`;
