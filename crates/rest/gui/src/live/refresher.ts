// Decides which reads to repeat after a change, and when. A busy mesh changes all the time, so each
// read backs off.

import type { Query, QueryCache } from "@tanstack/react-query";
import { kindByName } from "../api/kinds";
import type { Live } from "./hooks";

export interface Change {
  type: string;
  mesh?: string | null;
}

const SHORTEST_GAP = 500;
const LONGEST_GAP = 8000;
/** A read that is slow takes at most this share of the time, up to a gap of half a minute. */
const DUTY = 0.1;

export function affects({ watch = [], mesh }: Live, change: Change): boolean {
  if (mesh && change.mesh && change.mesh !== mesh) return false;
  const matches = (name: string) =>
    name === change.type ||
    (name === "*" && !change.type.endsWith("Insight")) ||
    (name === "policies" && !!kindByName(change.type)?.policy);
  return watch.some(matches);
}

export class Refresher {
  private readonly cache: QueryCache;
  /** The reads that will be repeated. */
  private readonly due = new WeakSet<Query>();
  private readonly pace = new WeakMap<Query, { gap: number; notBefore: number }>();

  constructor(cache: QueryCache) {
    this.cache = cache;
  }

  /** Without a list, anything may have changed. */
  changed(changes?: readonly Change[], only: (live: Live) => boolean = () => true) {
    for (const query of this.cache.getAll()) {
      const live: Live = query.meta ?? {};
      if (!only(live)) continue;
      if (
        changes ? changes.some((change) => affects(live, change)) : live.watch || query.state.error
      )
        this.schedule(query);
    }
  }

  private schedule(query: Query) {
    if (this.due.has(query)) return;
    this.due.add(query);
    const { gap: last = 0, notBefore = 0 } = this.pace.get(query) ?? {};
    const isBusy = Date.now() < notBefore + last;
    void this.repeat(query, isBusy ? Math.min(LONGEST_GAP, last * 2) : SHORTEST_GAP);
  }

  private async repeat(query: Query, gap: number) {
    // A read that is under way may have begun before the change.
    const wait =
      query.state.fetchStatus === "idle"
        ? (this.pace.get(query)?.notBefore ?? 0) - Date.now()
        : 100;
    if (wait > 0) return void setTimeout(() => this.repeat(query, gap), wait);
    this.due.delete(query);
    query.invalidate();
    if (!query.isActive()) return;
    const start = Date.now();
    this.pace.set(query, { gap, notBefore: start + gap });
    // The page shows the error.
    await query.fetch().catch(() => undefined);
    const slow = Math.min(30_000, (Date.now() - start) / DUTY);
    if (slow > gap) this.pace.set(query, { gap, notBefore: start + slow });
  }
}
