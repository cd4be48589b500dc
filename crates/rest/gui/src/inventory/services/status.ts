// The state of a service.

import type { Schemas } from "../../api/client";
import { TONES } from "../common/health";
import type { State } from "../proxies/status";

type ServiceHealth = Schemas["ServiceHealth"];

export interface ServiceState extends State {
  reason: string;
  /** The numbers of its proxies, if they are known. */
  proxies?: { ready: number; total: number };
}

const TEXTS = {
  healthy: "Available",
  unknown: "Unknown",
  degraded: "Degraded",
  offline: "Down",
  failing: "Down",
};

/**
 * The state of a service from its health in each of its zones. `isDown` is what Kuma's status says,
 * which can only prove a failure.
 */
export function serviceState(
  zones: readonly ServiceHealth[],
  isDown: boolean,
  otherwise: string,
): ServiceState {
  if (!zones.length)
    return isDown
      ? { text: "Down", tone: "bad", reason: "" }
      : { text: otherwise, tone: "neutral", reason: "" };
  const states = new Set(zones.map(({ health }) => health.state));
  const isImpaired = states.has("failing") || states.has("degraded");
  const [state = "unknown"] =
    states.size === 1 ? states : [isImpaired ? ("degraded" as const) : ("unknown" as const)];
  const reasons = zones
    .filter(({ health }) => health.reason)
    .map(({ zone, health }) => (zones.length > 1 ? `in ${zone}, ` : "") + health.reason);
  const sum = (field: "ready" | "proxies") => zones.reduce((sum, zone) => sum + zone[field], 0);
  const proxies = state === "unknown" ? undefined : { ready: sum("ready"), total: sum("proxies") };
  return { text: TEXTS[state], tone: TONES[state], reason: reasons.join("; "), proxies };
}
