// Chooses what a map with too many calls draws: the failing ones, and then the heaviest.

import { useMemo, useRef } from "react";
import {
  bytesOf,
  type Call,
  callHealth,
  callId,
  type Health,
  isBusy,
  isProblem,
  rateOf,
  severity,
  type Traffic,
} from "./model";
import type { Scope } from "./scope";

const TOP = { calls: 20, services: 20 };

interface Ranked {
  id: string;
  health: Health;
  traffic?: Traffic | null;
  /** The calls that a line between groups stands for. */
  calls?: readonly unknown[];
}

/** Long TCP connections have a rate near 0, so 10 kB count as a request. */
export const load = (traffic?: Traffic | null) =>
  traffic ? Math.max(rateOf(traffic), traffic.http ? 0 : bytesOf(traffic) / 1e4) : 0;

/**
 * What is drawn already counts double, so that similar rates do not change the drawing with each
 * answer.
 */
export function ranked<T extends Ranked>(items: readonly T[], drawn: ReadonlySet<string>): T[] {
  const problem = ({ health }: T) => (isProblem(health) ? severity(health) : 0);
  const weight = ({ id, traffic }: T) => load(traffic) * (drawn.has(id) ? 2 : 1);
  const size = ({ calls }: T) => calls?.length ?? 0;
  return items.toSorted(
    (a, b) =>
      problem(b) - problem(a) ||
      weight(b) - weight(a) ||
      size(b) - size(a) ||
      (a.id < b.id ? -1 : 1),
  );
}

/** The scope of the top calls. It is undefined if no call has traffic or a problem. */
export function topScope(scope: Scope, drawn: ReadonlySet<string>): Scope | undefined {
  const inScope = new Set(scope.services.map(({ id }) => id));
  const candidates = scope.calls.flatMap((call) => {
    const health = callHealth(call);
    const counts =
      (isProblem(health) || isBusy(call.traffic)) && inScope.has(call.from) && inScope.has(call.to);
    return counts ? [{ id: callId(call), health, traffic: call.traffic, call }] : [];
  });
  const [ids, calls]: [Set<string>, Call[]] = [new Set(scope.pinned), []];
  for (const { call } of ranked(candidates, drawn)) {
    const isFull = new Set([...ids, call.from, call.to]).size > TOP.services;
    if (isFull || calls.length === TOP.calls) break;
    ids.add(call.from).add(call.to);
    calls.push(call);
  }
  return calls.length
    ? { ...scope, services: scope.services.filter(({ id }) => ids.has(id)), calls }
    : undefined;
}

/** Repeats a choice when `choose` changes, and tells it what it chose before. */
export function useChoice<T>(
  choose: (drawn: ReadonlySet<string>) => { value: T; ids: string[] },
): T {
  const drawn = useRef<ReadonlySet<string>>(new Set());
  return useMemo(() => {
    const { value, ids } = choose(drawn.current);
    drawn.current = new Set(ids);
    return value;
  }, [choose]);
}
