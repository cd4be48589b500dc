// What an answer of `_top` means.

import { queryString, type Schemas } from "../api/client";
import type { ResourceRef } from "../api/kinds";
import { count, plural } from "../format";
import { meshLink } from "../links";
import { DEGRADED, FAILING, percent } from "../map/model";
import type { Tone } from "../ui";

export type Top = Schemas["Top"];
export type Rates = Schemas["Rates"];
export type Failure = Schemas["Failure"];

/** Which calls are measured. A service or a client is a name, `ZONE/NAME` or an id of the map. */
export type Focus = { service?: string; client?: string; zone?: string };

export const topLink = (mesh: string, focus: Focus & { by?: string } = {}) =>
  meshLink(mesh, "top") + queryString(focus);

/** A service as the API takes it, and as `ikadactl top` prints it. */
export const qualified = ({ name, zone }: { name: string; zone: string }) =>
  zone ? `${zone}/${name}` : name;

const CAUSES: Record<Failure["cause"], string> = {
  denied: "Denied",
  timeout: "Timeout",
  noHealthyEndpoint: "No healthy endpoint",
  connectionFailed: "Connection failed",
  circuitBreaker: "Circuit breaker",
  rateLimit: "Rate limit",
  application: "Application",
  unknown: "Unknown cause",
};

export const shareOf = (part: number, { calls }: Rates) =>
  calls > 0 ? Math.min(1, part / calls) : 0;

/** Calls that still wait for their connection have no rate, and yet none of them gets through. */
export function toneOf(failure: Failure, rates: Rates): Tone {
  const share = failure.rate > 0 ? shareOf(failure.rate, rates) : 1;
  if (share >= FAILING) return "bad";
  return share >= DEGRADED ? "warn" : "neutral";
}

export function causeText({ cause, rate }: Failure, rates: Rates): string {
  const amount =
    rate > 0 ? percent(shareOf(rate, rates)) : `${count(Math.ceil(rates.waiting))} waiting`;
  return `${CAUSES[cause] ?? cause}: ${amount}`;
}

/** One cause of the failures of a client's calls, or of those that reach an instance. */
export interface Reason {
  subject: string;
  /** The zone whose proxy has counted it. */
  zone: string;
  failure: Failure;
  rates: Rates;
}

export function reasonsOf({ clients, instances }: Top): Reason[] {
  const rows = [
    ...clients.map(({ client, service, rates }) => ({
      subject: `${qualified(client)} → ${qualified(service)}`,
      zone: client.zone,
      rates,
    })),
    ...instances.map(({ name, service, rates }) => ({
      subject: `Instance ${name} of ${qualified(service)}`,
      zone: service.zone,
      rates,
    })),
  ];
  return rows.flatMap((row) => row.rates.failures.map((failure) => ({ ...row, failure })));
}

const kindAndName = ({ type, name }: ResourceRef) => `${type} ${name}`;

export function endpointText(endpoint: Top["endpoints"][number]): string {
  const { address, proxy, from, fromZone, timedOut } = endpoint;
  const at = proxy ? `${kindAndName(proxy)} at ${address}` : address;
  const how = timedOut ? "does not answer" : "refuses or closes";
  return `${at} ${how} the connections of ${kindAndName(from)} in zone ${fromZone}.`;
}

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
