// What an answer of `_top` means.

import { queryString, type Schemas } from "../api/client";
import type { ResourceRef } from "../api/kinds";
import { count, plural } from "../format";
import { meshLink } from "../links";
import { DEGRADED, FAILING, percent, perSecond } from "../map/model";
import type { Tone } from "../ui";
import type { Incident } from "./incidents";

export type Top = Schemas["Top"];
export type Rates = Schemas["Rates"];
export type Failure = Schemas["Failure"];

/** Which calls are measured. A service or a client is a name, `ZONE/NAME` or an id of the map. */
export type Focus = { service?: string; client?: string; zone?: string };

export const topLink = (mesh: string, focus: Focus & { by?: string } = {}) =>
  meshLink(mesh, "top") + queryString(focus);

/** A service as `ikadactl top` prints it. */
const qualified = ({ name, zone }: { name: string; zone: string }) =>
  zone ? `${zone}/${name}` : name;

const SYMPTOMS: Partial<Record<Schemas["FailureSymptom"], string>> = {
  denied: "Denied",
  timeout: "Timeout",
  noHealthyEndpoint: "No healthy endpoint",
  connectionFailed: "Connection failed",
  circuitBreaker: "Circuit breaker",
  rateLimit: "Rate limit",
  application: "Application",
  unknown: "Failed",
  unanswered: "Unanswered",
  closed: "Closed without an answer",
  injectedFault: "Injected fault",
  rejected: "Rejected by a proxy",
  noRoute: "No route",
};

export const shareOf = (part: number, { calls }: Pick<Rates, "calls">) =>
  calls > 0 ? Math.min(1, part / calls) : 0;

/** Calls that still wait have no rate, and yet none of them gets through. */
export function toneOf(failure: Failure, rates: Rates): Tone {
  const share = failure.rate > 0 ? shareOf(failure.rate, rates) : 1;
  if (share >= FAILING) return "bad";
  return share >= DEGRADED ? "warn" : "neutral";
}

/** How calls fail, as one proxy sees it. */
export function failureText({ cause, symptom, rate }: Failure, rates: Rates): string {
  const amount =
    rate > 0 ? percent(shareOf(rate, rates)) : `${count(Math.ceil(rates.waiting))} waiting`;
  return `${(symptom && SYMPTOMS[symptom]) ?? SYMPTOMS[cause] ?? cause}: ${amount}`;
}

/** The share of the calls that got each HTTP status, the most frequent first. */
export const statusTexts = (rates: Rates) =>
  Object.entries(rates.statuses ?? {})
    .filter(([, rate]) => rate > 0)
    .sort(([, a], [, b]) => b - a)
    .map(([status, rate]) => `${status}: ${percent(shareOf(rate, rates))}`);

/** Whose calls an incident affects. It is undefined if no client is known to notice it. */
export function impactText({ clients, calls, failed }: Incident): string | undefined {
  if (!clients.length) return undefined;
  const names = clients.map(qualified).join(", ");
  if (!failed || !calls) return `Those from ${names} are affected.`;
  const share = percent(shareOf(failed, { calls }));
  return `${share} of ${perSecond(calls)} calls per second from ${names} fail.`;
}

const kindAndName = ({ type, name }: ResourceRef) => `${type} ${name}`;

const proxies = (n: number) => plural(n, "proxy", "proxies");

function gapOf({ coverage, remote }: Top["zones"][number]): string | undefined {
  const zone = `Zone ${coverage.name}`;
  if (remote) return `${zone} has instances that only the global and that zone can read.`;
  if (coverage.proxies > 0 && !coverage.connected)
    return `${zone} is offline, so the calls of its ${proxies(coverage.proxies)} are missing.`;
  if (coverage.truncated > 0)
    return `${zone} counts only the most called services of ${proxies(coverage.truncated)}.`;
  return undefined;
}

/** Says whose calls to the outside may be missing. It is undefined if all sidecars see theirs. */
export function unseenOutside(zones: readonly Schemas["ZoneCoverage"][]): string | undefined {
  const unseen = zones.reduce((sum, zone) => sum + (zone.meshScope ?? 0), 0);
  if (!unseen) return undefined;
  return `Calls to the outside are not known for ${proxies(unseen)}. They bypass those sidecars, unless a policy restricts them.`;
}

/** What the rates lack, as sentences. */
export function gapsOf({ zones, silent }: Top): string[] {
  return [
    ...zones.flatMap((zone) => gapOf(zone) ?? []),
    ...silent.map(({ proxy, zone, reason }) => `${kindAndName(proxy)} in zone ${zone}: ${reason}`),
  ];
}

export function coverageText({ zones, windowSeconds, pending }: Top): string {
  const total = (field: "read" | "proxies") =>
    zones.reduce((sum, { coverage }) => sum + coverage[field], 0);
  if (!total("read")) return pending ? "Measuring" : "No statistics";
  const seconds = Math.max(1, Math.round(windowSeconds));
  return `${count(total("read"))} of ${proxies(total("proxies"))}, over the last ${seconds} s`;
}
