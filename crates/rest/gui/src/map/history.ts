// The rates that this tab has seen, for the charts. The control plane keeps only the latest map.

import { callId, type ServiceMap, type Traffic } from "./model";

const KEPT_MS = 10 * 60_000;
/** A large map has a shorter history. */
const MAX_VALUES = 200_000;
/** A longer pause, as in a hidden tab, is drawn as a gap. */
const GAP_MS = 30_000;

interface Frame {
  time: number;
  values: Map<string, Traffic>;
}

let mesh = "";
let frames: Frame[] = [];

export function record(ofMesh: string, map: ServiceMap) {
  if (ofMesh !== mesh || map.statistics === "forbidden") frames = [];
  mesh = ofMesh;
  const last = frames.at(-1);
  if (map.statistics !== "live" || (last && map.time <= last.time)) return;
  const values = new Map<string, Traffic>();
  for (const node of map.nodes) if (node.traffic) values.set(node.id, node.traffic);
  for (const call of map.edges) if (call.traffic) values.set(callId(call), call.traffic);
  if (last && map.time - last.time > GAP_MS)
    frames.push({ time: last.time + 1, values: new Map() });
  frames.push({ time: map.time, values });
  frames = frames
    .filter((frame) => map.time - frame.time <= KEPT_MS)
    .slice(-Math.max(2, Math.floor(MAX_VALUES / (values.size + 1))));
}

/** The history of a service or a call, by its id. */
export const historyOf = (id: string) => ({
  times: frames.map((frame) => frame.time),
  values: frames.map((frame) => frame.values.get(id)),
});
