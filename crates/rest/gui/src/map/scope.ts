// Which services the filters of the page leave.

import { type Call, callHealth, type Index, isNamed, isProblem, type Service } from "./model";

/** The most cards that are drawn. More services are grouped. */
export const MAX_CARDS = 40;

export interface Filters {
  search: string;
  zone: string;
  problems: boolean;
  /** A service that is shown with its callers and callees, and how many hops of them. */
  focus?: { name: string; zone: string; depth: number };
  /** An opened group: the first and the last sort key of its services. */
  range?: readonly [string, string];
}

export interface Scope {
  services: Service[];
  calls: Call[];
  /** The services that were asked for. The others are shown as their neighbours. */
  matches: ReadonlySet<string>;
  /** The services in focus, which are never grouped. */
  pinned: ReadonlySet<string>;
}

/**
 * Groups are ranges of this key, so that the services of a namespace or with a common prefix stay
 * together.
 */
export const sortKey = ({ namespace, name }: Service) =>
  namespace ? `${namespace}/${name}` : name;

const idsOf = (services: readonly Service[]) => new Set(services.map((service) => service.id));

/** Follows calls in one direction. Passing through a multi-zone service is not a hop. */
function walk({ map }: Index, start: ReadonlySet<string>, depth: number, isForward: boolean) {
  const [reached, calls] = [new Set(start), new Set<Call>()];
  const parents = map.nodes.filter((node) => node.members?.length);
  const passThrough = () => {
    for (const { id, members = [] } of parents) {
      if (isForward && reached.has(id)) for (const member of members) reached.add(member);
      if (!isForward && members.some((member) => reached.has(member))) reached.add(id);
    }
  };
  for (let hop = 0; hop < depth; hop++) {
    passThrough();
    for (const call of map.edges.filter((call) => reached.has(isForward ? call.from : call.to))) {
      calls.add(call);
      reached.add(isForward ? call.to : call.from);
    }
  }
  if (isForward) passThrough();
  return { reached, calls };
}

export function scopeOf(index: Index, { search, zone, problems, focus, range }: Filters): Scope {
  let { nodes: services, edges: calls } = index.map;
  const pinned = idsOf(
    focus ? services.filter((service) => isNamed(service, focus.name, focus.zone)) : [],
  );
  if (focus) {
    const walks = [true, false].map((isForward) => walk(index, pinned, focus.depth, isForward));
    services = services.filter(({ id }) => walks.some(({ reached }) => reached.has(id)));
    calls = calls.filter((call) => walks.some((walk) => walk.calls.has(call)));
  }
  if (problems) calls = calls.filter((call) => isProblem(callHealth(call)));
  const hasBadCall = new Set(problems ? calls.flatMap(({ from, to }) => [from, to]) : []);
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const isMatch = (service: Service) =>
    (!zone || service.zone === zone) &&
    (!range ||
      (service.zone === zone && sortKey(service) >= range[0] && sortKey(service) <= range[1])) &&
    (!words.length || words.some((word) => service.name.toLowerCase().includes(word))) &&
    (!problems || hasBadCall.has(service.id) || isProblem(index.health(service)));
  const matches = idsOf(services.filter((service) => pinned.has(service.id) || isMatch(service)));
  const isAnchor = (id: string) =>
    matches.has(id) && (!pinned.has(id) || matches.size === services.length);
  calls = calls.filter(({ from, to }) => isAnchor(from) || isAnchor(to));
  const parents = services.filter(({ members }) => !problems && members?.some(isAnchor));
  const members = services.flatMap(
    ({ id, members }) => (!problems && isAnchor(id) && members) || [],
  );
  const withNeighbours = new Set([
    ...matches,
    ...calls.flatMap(({ from, to }) => [from, to]),
    ...idsOf(parents),
    ...members,
  ]);
  const shown = withNeighbours.size <= MAX_CARDS ? withNeighbours : matches;
  return { services: services.filter(({ id }) => shown.has(id)), calls, matches, pinned };
}
