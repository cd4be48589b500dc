// What is drawn: a card for each service or group of services, and the lines between the cards.

import { plural } from "../format";
import {
  type Call,
  callHealth,
  callId,
  type Health,
  type Index,
  isProblem,
  type Service,
  sum,
  type Traffic,
} from "./model";
import { MAX_CARDS, type Scope, sortKey } from "./scope";
import { stopsOf, type ZoneProxies, zoneProxiesOf } from "./zoneProxies";

/** The number of groups that a large map aims at. */
const GROUPS = 24;

export interface Card {
  id: string;
  zone: string;
  title: string;
  /** One service, or those of a group in the order of their sort keys. */
  services: readonly Service[];
  isGroup: boolean;
  /** It does not match the filters, and is shown as a neighbour of a card that does. */
  isContext: boolean;
}

export interface Line {
  id: string;
  from: string;
  to: string;
  /**
   * The calls that it stands for. There are none if it leads from a multi-zone service to a member.
   */
  calls: readonly Call[];
  /** The cards that it joins, with the egresses and ingresses on each of its paths. */
  paths: string[][];
  traffic?: Traffic | null;
  health: Health;
  isDenied: boolean;
  hasLabel: boolean;
}

export interface Scene {
  cards: Card[];
  lines: Line[];
  /** The ingresses and egresses that have cards, and the number of further groups. */
  zoneProxies: { drawn: ZoneProxies[]; hidden: number };
  /** The calls to and from services that are too many to have cards. */
  hiddenCalls: number;
  /** The calls within a group. */
  groupedCalls: number;
  /** The services that have neither a card nor a group. */
  hiddenServices: number;
  /** The calls with problems, including the hidden ones and those within a group. */
  problems: number;
}

export const byText = (a: string, b: string) => (a < b ? -1 : a > b ? 1 : 0);

function commonPrefix(a: string, b: string): string {
  let length = 0;
  while (length < a.length && a[length] === b[length]) length++;
  return a.slice(0, length);
}

/** The whole words that the keys of sorted services begin with. */
function commonWords(services: readonly Service[]): string {
  const keys = [services[0], services.at(-1)].map((service) =>
    service ? `${sortKey(service)}-` : "",
  );
  return commonPrefix(keys[0] ?? "", keys[1] ?? "").replace(/[^-_./]*$/, "");
}

/**
 * Divides sorted services into at most `count` ranges. It cuts where the first differing word of
 * the names changes, if it can.
 */
export function divide(services: readonly Service[], count: number): Service[][] {
  const skipped = commonWords(services).length;
  const word = (service: Service) =>
    sortKey(service)
      .slice(skipped)
      .split(/[-_./]/)[0];
  const runs: Service[][] = [];
  for (const service of services) {
    const run = runs.at(-1);
    if (run?.[0] && word(run[0]) === word(service)) run.push(service);
    else runs.push([service]);
  }
  if (runs.length > 1 && runs.length <= count) return runs;
  // Few services make fewer and fuller groups, each of which opens without being grouped again.
  const size = Math.max(
    Math.ceil(services.length / count),
    Math.min(MAX_CARDS / 4, services.length),
  );
  const ranges: Service[][] = [];
  for (const run of runs.length > 1 ? runs : services.map((service) => [service])) {
    const last = ranges.at(-1);
    if (last && last.length < size) last.push(...run);
    else ranges.push([...run]);
  }
  return ranges;
}

function groupTitle(services: readonly Service[], others: readonly Service[]): string {
  const words = commonWords(services);
  const isDistinct =
    words &&
    others.filter((service) => `${sortKey(service)}-`.startsWith(words)).length === services.length;
  return isDistinct ? `${words}*` : `${services[0]?.name} … ${services.at(-1)?.name}`;
}

function cardsOf({ services, matches, pinned }: Scope): Card[] {
  const single = (service: Service): Card => {
    const { id, zone, name } = service;
    return {
      id,
      zone,
      title: name,
      services: [service],
      isGroup: false,
      isContext: !matches.has(id),
    };
  };
  const sorted = services.toSorted(
    (a, b) => byText(a.zone, b.zone) || byText(sortKey(a), sortKey(b)) || byText(a.id, b.id),
  );
  if (sorted.length <= MAX_CARDS) return sorted.map(single);
  const zones = new Map<string, Service[]>(sorted.map(({ zone }) => [zone, []]));
  for (const service of sorted) if (!pinned.has(service.id)) zones.get(service.zone)?.push(service);
  const groups = [...zones].flatMap(([zone, all]) => {
    const count = Math.max(1, Math.floor(GROUPS / zones.size));
    const ranges = all.length <= count ? all.map((service) => [service]) : divide(all, count);
    return ranges.flatMap((services, position): Card[] => {
      if (services.length === 1) return services.map(single);
      return [
        {
          id: `group/${zone}/${position}`,
          zone,
          title: groupTitle(services, all),
          services,
          isGroup: true,
          isContext: false,
        },
      ];
    });
  });
  return [...sorted.filter(({ id }) => pinned.has(id)).map(single), ...groups];
}

function lineOf(
  from: string,
  to: string,
  calls: Call[],
  isBetweenServices: boolean,
): Omit<Line, "hasLabel" | "paths"> {
  const line = { id: callId({ from, to }), from, to, calls };
  const [only] = calls;
  if (!only) return { ...line, health: { tone: "neutral", text: "member" }, isDenied: false };
  if (isBetweenServices)
    return {
      ...line,
      traffic: only.traffic,
      health: callHealth(only),
      isDenied: only.verdict === "denied",
    };
  const problems = calls.map(callHealth).filter(isProblem);
  const health: Health = problems.length
    ? {
        tone: problems.some(({ tone }) => tone === "bad") ? "bad" : "warn",
        text: plural(problems.length, "problem"),
      }
    : {
        tone: calls.some((call) => callHealth(call).tone === "ok") ? "ok" : "neutral",
        text: plural(calls.length, "call"),
      };
  return { ...line, traffic: sum(calls.map((call) => call.traffic)), health, isDenied: false };
}

/**
 * The paths of each line, by its id. A call to a multi-zone service goes straight to that card, and
 * passes the zone proxies on the lines from there to the members.
 */
function pathsByLine(
  calls: readonly Call[],
  services: Index["services"],
  cardOf: ReadonlyMap<string, Card>,
  groups: readonly ZoneProxies[],
) {
  const paths = new Map<string, Map<string, string[]>>();
  const add = (from: Card, to: Card, path: string[]) => {
    const id = callId({ from: from.id, to: to.id });
    paths.set(id, (paths.get(id) ?? new Map()).set(path.join(), path));
  };

  for (const call of calls) {
    const [from, to] = [cardOf.get(call.from), cardOf.get(call.to)];
    if (!from || !to) continue;
    const members = services.get(call.to)?.members ?? [];
    add(from, to, [from.id, ...(members.length ? [] : stopsOf(call, groups, to.zone)), to.id]);

    for (const id of members) {
      const zone = services.get(id)?.zone ?? "";
      const stops = zone === from.zone ? [] : stopsOf(call, groups, zone);
      const member = cardOf.get(id);
      if (member) add(to, member, [to.id, ...stops, member.id]);
      else if (stops.length) add(from, to, [to.id, ...stops]);
    }
  }
  return new Map([...paths].map(([id, distinct]) => [id, [...distinct.values()].sort()]));
}

/**
 * The order of cards and lines depends only on names, so that the same mesh always gets the same
 * layout. `scope` may be a part of `whole`.
 */
export function sceneOf({ map, services }: Index, scope: Scope, whole = scope): Scene {
  const cards = cardsOf(scope);
  const cardOf = new Map(
    cards.flatMap((card) => card.services.map(({ id }) => [id, card] as const)),
  );
  const pairs = new Map<string, { from: Card; to: Card; calls: Call[] }>();
  const pair = (fromId: string, toId: string) => {
    const [from, to] = [cardOf.get(fromId), cardOf.get(toId)];
    if (!from || !to || (from === to && from.isGroup)) return undefined;
    const id = callId({ from: from.id, to: to.id });
    if (!pairs.has(id)) pairs.set(id, { from, to, calls: [] });
    return pairs.get(id);
  };
  for (const call of scope.calls) pair(call.from, call.to)?.calls.push(call);
  for (const id of cardOf.keys())
    for (const member of services.get(id)?.members ?? []) pair(id, member);

  const drawnCalls = [...pairs.values()].flatMap(({ calls }) => calls);
  const zoneProxies = zoneProxiesOf(map, drawnCalls, scope.services.length === map.nodes.length);
  const paths = pathsByLine(drawnCalls, services, cardOf, zoneProxies.drawn);
  const lines = [...pairs].map(([id, { from, to, calls }]) => ({
    ...lineOf(from.id, to.id, calls, !from.isGroup && !to.isGroup),
    hasLabel: calls.length > 0,
    paths: paths.get(id) ?? [[from.id, to.id]],
  }));

  const hiddenCalls =
    whole.calls.length -
    scope.calls.filter(({ from, to }) => cardOf.has(from) && cardOf.has(to)).length;
  const groupedCalls = scope.calls.filter(
    ({ from, to }) => cardOf.get(from)?.isGroup && cardOf.get(from) === cardOf.get(to),
  ).length;
  const hiddenServices = whole.services.length - scope.services.length;
  return {
    cards,
    lines: lines.sort((a, b) => byText(a.id, b.id)),
    zoneProxies,
    hiddenCalls,
    groupedCalls,
    hiddenServices,
    problems: whole.calls.map(callHealth).filter(isProblem).length,
  };
}
