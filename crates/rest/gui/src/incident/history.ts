// Turns the recent rates of a service into the series of its charts.

import type { Schemas } from "../api/client";
import type { Write } from "../policies/recent";

/** A longer pause between two points is drawn as a gap, because nothing was measured in it. */
const MAX_PAUSE_MS = 40_000;

export function seriesOf(points: readonly Schemas["HistoryPoint"][]) {
  const rows = points.flatMap((point, index) => {
    const row = { time: point.time, point };
    const previous = points[index - 1] ?? point;
    const gap = { time: previous.time + 1, point: undefined };
    return point.time - previous.time > MAX_PAUSE_MS ? [gap, row] : [row];
  });
  return {
    times: rows.map(({ time }) => time),
    calls: rows.map(({ point }) => point?.calls ?? null),
    failed: rows.map(({ point }) => point?.failed ?? null),
    p99: rows.map(({ point }) => point?.p99 ?? null),
  };
}

export const writesSince = (writes: readonly Write[], time: number) =>
  writes.filter(({ entry }) => Date.parse(entry.time) >= time);
