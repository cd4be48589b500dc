// The map as the API gives it, and what its numbers mean.

import type { Schemas } from "../api/client";
import { bytes, count, duration } from "../format";
import { causeName, type IncidentCause } from "../incident/incidents";
import type { Tone } from "../ui";

export type ServiceMap = Schemas["ServiceMap"];
export type Service = Schemas["MapNode"];
export type Call = Schemas["MapEdge"] & {
  /** The client's zone is offline, so nothing is known about its calls. `indexOf` sets it. */
  isCutOff?: boolean;
};
export type Traffic = Schemas["Traffic"];

/**
 * The shares of failed calls from which a service or a call is shown as degraded and as failing.
 */
export const DEGRADED = 0.01;
export const FAILING = 0.1;

export interface Health {
  tone: Tone;
  /** What is wrong, or else the state in a word. */
  text: string;
}

export const callId = ({ from, to }: Pick<Call, "from" | "to">) => `${from}>${to}`;
export const isProblem = ({ tone }: Health) => tone === "bad" || tone === "warn";
export const severity = ({ tone }: Health) =>
  ["neutral", "info", "ok", "warn", "bad"].indexOf(tone);

/** Requests per second, or for TCP connections per second. */
export const rateOf = (traffic?: Traffic | null) =>
  traffic?.http?.requests ?? traffic?.connections ?? 0;

const share = (part: number, traffic: Traffic) =>
  rateOf(traffic) > 0 ? Math.min(1, part / rateOf(traffic)) : 0;
export const errorShare = (traffic?: Traffic | null) =>
  traffic ? share(traffic.http?.errors ?? traffic.failedConnections, traffic) : 0;
export const forbiddenShare = (traffic?: Traffic | null) =>
  traffic ? share(traffic.http?.forbidden ?? 0, traffic) : 0;
export const bytesOf = (traffic: Traffic) => traffic.sentBytes + traffic.receivedBytes;
export const isBusy = (traffic?: Traffic | null): traffic is Traffic =>
  !!traffic &&
  (rateOf(traffic) > 0 || (!traffic.http && (bytesOf(traffic) > 0 || traffic.openConnections > 0)));

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
export const perSecond = (rate: number) =>
  rate > 0 && rate < 0.1
    ? "<0.1"
    : rate > 0 && rate < 10
      ? rate.toFixed(1)
      : compact.format(Math.round(rate));
export const percent = (part: number) =>
  `${part > 0 && part < 0.1 ? Math.max(0.1, part * 100).toFixed(1) : Math.round(part * 100)}%`;
export const bytesPerSecond = (rate: number) => `${bytes(rate)}/s`;
/** Envoy measures whole milliseconds. */
export const millis = (ms: number) => (ms < 1 ? "<1 ms" : duration(Math.round(ms)));

/**
 * The amount of traffic in a few characters. Long TCP connections have a rate near 0, so their
 * bytes stand for them.
 */
export function amount(traffic: Traffic): string {
  if (traffic.http) return `${perSecond(traffic.http.requests)} req/s`;
  if (bytesOf(traffic) > 0) return bytesPerSecond(bytesOf(traffic));
  return traffic.connections > 0
    ? `${perSecond(traffic.connections)} conn/s`
    : `${count(traffic.openConnections)} open`;
}

/** The state of traffic of which at least 1% fails. */
export function failures(traffic?: Traffic | null): Health | undefined {
  const [errors, forbidden] = [errorShare(traffic), forbiddenShare(traffic)];
  const worst = Math.max(errors, forbidden);
  if (worst < DEGRADED) return undefined;
  return {
    tone: worst < FAILING ? "warn" : "bad",
    text: `${percent(worst)} ${errors >= forbidden ? "errors" : "forbidden"}`,
  };
}

export const faultText = (fault: IncidentCause) => causeName(fault).toLowerCase();

/** The share of failed calls. Only `rates` has those that got no answer. */
export const failedShare = ({ rates, traffic }: Pick<Call, "rates" | "traffic">) =>
  rates?.calls ? Math.min(1, rates.failed / rates.calls) : errorShare(traffic);

/** The state of a line whose calls fail or wait, or that has a fault. It is never "ok". */
function callTrouble(call: Call): Health | undefined {
  const { rates, fault } = call;
  const failed = rates?.failed ? failedShare(call) : 0;
  const errors = `${percent(failed)} errors`;
  const waiting = `${count(Math.ceil(rates?.waiting ?? 0))} waiting`;
  if (failed >= FAILING) return { tone: "bad", text: errors };
  if (rates?.waiting && (!rates.calls || rates.failures.some(({ rate }) => !rate)))
    return { tone: "bad", text: waiting };
  if (failed >= DEGRADED) return { tone: "warn", text: errors };

  const answered = call.state === "active" ? failures(call.traffic) : undefined;
  if (answered) return answered;
  if (fault) return { tone: "warn", text: faultText(fault) };
  if (failed) return { tone: "neutral", text: errors };
  return rates?.waiting ? { tone: "neutral", text: waiting } : undefined;
}

/** A denied outbound that nobody calls is marked, but it is not a problem. */
export function callHealth(call: Call): Health {
  const trouble = callTrouble(call);
  if (call.verdict === "denied")
    return { tone: call.state === "declared" && !trouble ? "neutral" : "bad", text: "denied" };
  if (trouble) return trouble;
  if (call.isCutOff) return { tone: "neutral", text: "zone offline" };
  if (call.state === "declared") return { tone: "neutral", text: "declared" };
  // A denied connection is closed without an error, so the statistics alone can show it as idle or
  // healthy.
  if (call.client && !call.verdict) return { tone: "neutral", text: "checking permission" };
  if (call.state === "active" && isBusy(call.traffic)) return { tone: "ok", text: "healthy" };
  return { tone: "neutral", text: call.traffic ? "idle" : "measuring" };
}

/**
 * The worst fault of the calls to each service without proxies. Its card has only the answers that
 * its callers got.
 */
function faultsByService({ edges }: ServiceMap, services: Index["services"]) {
  const faults = new Map<string, Health>();
  for (const call of edges) {
    const { fault, to } = call;
    if (fault && !services.get(to)?.proxies.total && faults.get(to)?.tone !== "bad")
      faults.set(to, { tone: callHealth(call).tone, text: "calls affected" });
  }
  return faults;
}

/** The root of a service's incident, unless it has a fault of its own. */
const rootOf = ({ fault, affectedBy }: Service) => (fault ? undefined : affectedBy);

function serviceHealth(service: Service, isCutOff: boolean, fault?: Health): Health {
  const { total, online, read } = service.proxies;
  if (isCutOff) return { tone: "neutral", text: "zone offline" };
  const { state, reason = "" } = service.health ?? {};
  if (state === "unknown") return { tone: "neutral", text: "unknown" };
  if (state === "failing")
    return { tone: "bad", text: total > 0 && online === 0 ? "offline" : "down" };
  const root = rootOf(service);
  if (root) return { tone: "warn", text: `affected by ${root.name}` };
  const own: Health | undefined = service.fault
    ? { tone: state === "degraded" ? "warn" : "bad", text: faultText(service.fault) }
    : undefined;
  const failing = failures(service.traffic) ?? own ?? fault;
  if (failing) return failing;
  if (state === "degraded")
    return {
      tone: "warn",
      text: online < total ? `${online} of ${total} online` : reason.replace(" proxies", ""),
    };
  if (isBusy(service.traffic)) return { tone: "ok", text: "healthy" };
  if (service.remote) return { tone: "neutral", text: "other zone" };
  if (service.kind === "service" && total === 0 && !service.members?.length)
    return { tone: "neutral", text: "no proxies" };
  return {
    tone: "neutral",
    text: service.traffic
      ? "idle"
      : total > 0 && read === 0
        ? "no statistics"
        : total > 0
          ? "measuring"
          : "no traffic",
  };
}

/** A map with its services by id. */
export interface Index {
  map: ServiceMap;
  services: ReadonlyMap<string, Service>;
  health(service: Service): Health;
  /** Whether the zone is offline, so that the map has only its last report. */
  isCutOff(zone: string): boolean;
}

export function indexOf(map: ServiceMap): Index {
  const cutOff = new Set(map.zones.filter((zone) => !zone.connected).map((zone) => zone.name));
  const services = new Map(map.nodes.map((node) => [node.id, node]));
  const faults = faultsByService(map, services);
  const marked = (call: Call): Call =>
    cutOff.has(services.get(call.from)?.zone ?? "") ? { ...call, isCutOff: true } : call;
  return {
    map: cutOff.size ? { ...map, edges: map.edges.map(marked) } : map,
    services,
    isCutOff: (zone) => cutOff.has(zone),
    health: (service) => serviceHealth(service, cutOff.has(service.zone), faults.get(service.id)),
  };
}

export interface ServiceProblem {
  service: Service;
  health: Health;
}

/**
 * The services that are unwell, each with its own problem or else with that of its worst incoming
 * call.
 */
export function problemsOf({ map, services, health }: Index): ServiceProblem[] {
  const worst = new Map(
    map.nodes.map((service) => [service.id, { service, health: health(service) }]),
  );
  for (const call of map.edges) {
    const [known, own] = [worst.get(call.to), callHealth(call)];
    if (
      known &&
      !rootOf(known.service) &&
      isProblem(own) &&
      severity(own) > severity(known.health)
    ) {
      known.health = {
        tone: own.tone,
        text: `calls from ${services.get(call.from)?.name}: ${own.text}`,
      };
    }
  }
  return [...worst.values()].filter((problem) => isProblem(problem.health));
}

/** The calls to and from some services. A call to a multi-zone service counts for its members. */
export function callsOf(
  { map }: Index,
  ids: ReadonlySet<string>,
): { callers: Call[]; callees: Call[] } {
  const reached = new Set([
    ...ids,
    ...map.nodes.filter((node) => node.members?.some((id) => ids.has(id))).map((node) => node.id),
  ]);
  return {
    callers: map.edges.filter((call) => reached.has(call.to)),
    callees: map.edges.filter((call) => ids.has(call.from)),
  };
}

/** How much attention a call needs. A call that was never made needs least. */
export function urgency(call: Call): number {
  if (isProblem(callHealth(call))) return severity(callHealth(call));
  return { active: 1, idle: 0, declared: -1 }[call.state];
}

/**
 * One entry for each service at one end of some calls. A client may call a service both directly and
 * through a multi-zone service. The entry has the most urgent of those calls, and their sum.
 */
export function byEnd(calls: readonly Call[], end: "from" | "to" | "both") {
  const groups = new Map<string, { call: Call; all: Call[] }>();
  for (const call of calls.toSorted((a, b) => urgency(b) - urgency(a))) {
    const key = end === "both" ? callId(call) : call[end];
    if (!groups.has(key)) groups.set(key, { call, all: [] });
    groups.get(key)?.all.push(call);
  }
  return [...groups.values()].map(({ call, all }) => {
    const busy = all.map(({ traffic }) => traffic).filter(isBusy);
    return { call, traffic: busy.length > 1 ? sum(busy) : busy[0] };
  });
}

/** Whether a node is the service that a page names, by its own name or by that of its resource. */
export const isNamed = (service: Service, name: string, zone?: string) =>
  (service.name === name || service.resource?.name === name) &&
  (!zone || !service.zone || service.zone === zone);

/** The sum of some traffic. Quantiles cannot be added, so it has no latency. */
export function sum(all: readonly (Traffic | null | undefined)[]): Traffic | undefined {
  const known = all.filter((traffic) => !!traffic);
  if (!known.length) return undefined;
  const total = (pick: (traffic: Traffic) => number | undefined) =>
    known.reduce((sum, traffic) => sum + (pick(traffic) ?? 0), 0);
  const ofHttp = (field: "requests" | "errors" | "clientErrors" | "forbidden") =>
    total((traffic) => traffic.http?.[field]);
  const http = {
    requests: ofHttp("requests"),
    errors: ofHttp("errors"),
    clientErrors: ofHttp("clientErrors"),
    forbidden: ofHttp("forbidden"),
  };
  return {
    http: known.some((traffic) => traffic.http) ? http : undefined,
    connections: total((traffic) => traffic.connections),
    failedConnections: total((traffic) => traffic.failedConnections),
    openConnections: total((traffic) => traffic.openConnections),
    sentBytes: total((traffic) => traffic.sentBytes),
    receivedBytes: total((traffic) => traffic.receivedBytes),
  };
}
