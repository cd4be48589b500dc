// The state of a zone, and what is wrong with it.

import type { Schemas } from "../../api/client";
import { plural } from "../../format";
import { at, textOf } from "../common/describe";
import { connectionState, isConnected, type Problem, type State } from "../proxies/status";

export type Zone = Schemas["ZoneOverview"];

export const lastStream = ({ zoneInsight }: Zone) => zoneInsight?.subscriptions?.at(-1);

/** The settings that the zone last reported, if it did. */
export function settingsOf(zone: Zone): unknown {
  try {
    return JSON.parse(
      zone.zoneInsight?.subscriptions?.findLast(({ config }) => config)?.config ?? "",
    );
  } catch {
    return undefined;
  }
}

export const setting = (zone: Zone, ...path: string[]) => textOf(at(settingsOf(zone), ...path));

export const zoneState = ({ zone, zoneInsight }: Zone): State =>
  zone.enabled === false ? { text: "Disabled", tone: "neutral" } : connectionState(zoneInsight);

/** An Ikada zone reports the version of Kuma whose API it serves. */
export function zoneVersion(zone: Zone): string {
  const version = lastStream(zone)?.version?.kumaCp?.version;
  if (!version) return "";
  return zone.zoneInsight?.sync?.protocol === "ikada"
    ? `Ikada (Kuma API ${version})`
    : `Kuma ${version}`;
}

export function zoneProblems(zone: Zone): Problem[] {
  const [sync, program, problems] = [
    zone.zoneInsight?.sync ?? {},
    lastStream(zone)?.version?.kumaCp,
    [] as Problem[],
  ];
  const add = (tone: Problem["tone"], title: string, detail: string) =>
    problems.push({ tone, title, detail });
  const listed = (total = 0, examples: string[] = []) =>
    `${plural(total || examples.length, "resource")}: ${examples.join("; ")}`;
  if (sync.error) add("bad", "Sync failed", sync.error);
  if (isConnected(zone.zoneInsight) && sync.pending?.subscription === (lastStream(zone)?.id ?? ""))
    add("bad", "Not synced", "Its connection is open, but has not completed its first sync.");
  if (sync.held)
    add(
      "bad",
      "Changes are held",
      `${sync.held.reason} Check them, then run ikadactl zone confirm on the global.`,
    );
  if (sync.heldByPeer)
    add(
      "bad",
      "The zone holds changes",
      `${sync.heldByPeer.reason} Check them, then run ikadactl zone confirm on the zone.`,
    );
  if (sync.withheld) add("bad", "Nothing is sent", sync.withheld);
  if (sync.namesake)
    add(
      "warn",
      "Name conflict",
      `Another cluster has tried to connect under this name: ${sync.namesake}`,
    );
  if (sync.refused?.length)
    add("warn", "Refused by the global", listed(sync.refusedCount, sync.refused));
  if (sync.refusedByPeer?.length)
    add("warn", "Refused by the zone", listed(sync.refusedCountByPeer, sync.refusedByPeer));
  if (sync.notSent?.length) add("warn", "Not sent", listed(sync.notSentCount, sync.notSent));
  if (isConnected(zone.zoneInsight) && program?.version && !program.kumaCpGlobalCompatible) {
    add(
      "warn",
      "Unsupported version",
      `The global does not support version ${program.version}. Upgrade the older of the two.`,
    );
  }
  if (setting(zone, "store", "type") === "memory")
    add(
      "warn",
      "Memory store",
      "The zone loses its resources when it restarts. Give it a durable store.",
    );
  return problems;
}
