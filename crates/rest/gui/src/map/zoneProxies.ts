// The ingresses and egresses of a map. Those of one role in one zone share a card.

import type { Schemas } from "../api/client";
import {
  type Call,
  faultText,
  type Health,
  isBusy,
  isProblem,
  type ServiceMap,
  sum,
} from "./model";

export type ZoneProxies = Schemas["MapZoneProxies"];

/** The most cards that a map has for them. */
export const MAX_ZONE_PROXIES = 12;

export const ROLES: Record<ZoneProxies["role"], string> = { ingress: "Ingress", egress: "Egress" };

export const forwarded = ({ proxies }: ZoneProxies) => sum(proxies.map(({ traffic }) => traffic));

/**
 * Only the control plane can blame a zone proxy. Its errors may all be those of one service, whose
 * clients connect again and again while the others keep their connections.
 */
export function zoneProxyHealth(map: ServiceMap, group: ZoneProxies): Health {
  const { zone, total, proxies } = group;
  const faults = proxies.flatMap(({ fault }) => fault ?? []);
  if (faults[0])
    return { tone: faults.length < total ? "warn" : "bad", text: faultText(faults[0]) };
  if (map.zones.some(({ name, connected }) => name === zone && !connected))
    return { tone: "neutral", text: "zone offline" };
  if (!total) return { tone: "bad", text: "missing" };
  const known = proxies.filter(({ online }) => typeof online === "boolean");
  const online = known.filter((proxy) => proxy.online).length;
  if (!known.length) return { tone: "neutral", text: "state unknown" };
  // Those that the user may not read can be online.
  if (!online && proxies.length === total) return { tone: "bad", text: "offline" };
  if (online < known.length) return { tone: "warn", text: `${online} of ${known.length} online` };
  const traffic = forwarded(group);
  if (isBusy(traffic)) return { tone: "ok", text: "healthy" };
  return { tone: "neutral", text: traffic ? "idle" : "no statistics" };
}

/**
 * The groups to draw, in the order of the map. A filtered map has only those that its calls pass.
 * If there are too many, those with problems stay.
 */
export function zoneProxiesOf(map: ServiceMap, calls: readonly Call[], isWhole: boolean) {
  const passed = new Set(calls.flatMap(({ via }) => via ?? []));
  const wanted = (map.zoneProxies ?? []).filter(
    ({ id, total }) => passed.has(id) || (isWhole && total > 0),
  );
  const rank = (group: ZoneProxies) =>
    2 * Number(isProblem(zoneProxyHealth(map, group))) + Number(passed.has(group.id));
  const kept = wanted.toSorted((a, b) => rank(b) - rank(a)).slice(0, MAX_ZONE_PROXIES);
  return {
    drawn: wanted.filter((group) => kept.includes(group)),
    hidden: wanted.length - kept.length,
  };
}

/**
 * The cards that a call passes on its path into a zone: the egress, and then that zone's ingress.
 * An external service has no zone, so its calls pass only the egress.
 */
export function stopsOf({ via = [] }: Call, groups: readonly ZoneProxies[], toZone: string) {
  const passed = via.flatMap((id) => groups.find((group) => group.id === id) ?? []);
  return passed
    .filter(({ role, zone }) => role === "egress" || zone === toZone)
    .map(({ id }) => id);
}
