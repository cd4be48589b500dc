import type { Schemas } from "../api/client";
import type { Tone } from "../ui";

export type ZoneInsight = NonNullable<Schemas["ZoneOverview"]["zoneInsight"]>;

/** A zone's KDS connection, as either side sees it. */
export interface Link {
  name: string;
  tone: Tone;
  state: string;
  /** When it connected or disconnected. */
  since?: string;
  stream?: NonNullable<ZoneInsight["subscriptions"]>[number];
  sync: Partial<Schemas["ZoneSync"]>;
}

export function linkOf(name: string, insight?: ZoneInsight | null, isEnabled = true): Link {
  const open = insight?.subscriptions?.findLast(
    (stream) => stream.connectTime && !stream.disconnectTime,
  );
  const stream = open ?? insight?.subscriptions?.at(-1);
  const sync: Link["sync"] = insight?.sync ?? {};
  const held = [sync.held, sync.heldByPeer];
  const [tone, state] = ((): [Tone, string] => {
    if (!isEnabled) return ["neutral", "Disabled"];
    if (!open) return ["bad", stream ? "Offline" : "Never connected"];
    if (sync.pending && sync.pending.subscription === open.id) return ["bad", "Not synced"];
    if (sync.withheld || held.some((changes) => changes?.frozen)) return ["bad", "Frozen"];
    return held.some(Boolean) ? ["warn", "Changes held"] : ["ok", "Online"];
  })();
  return { name, tone, state, since: stream?.disconnectTime ?? stream?.connectTime, stream, sync };
}

const RANK: Tone[] = ["bad", "warn", "ok", "neutral"];

/** Zones that need attention come first. */
export const linksOf = (zones: readonly Schemas["ZoneOverview"][]) =>
  zones
    .map(({ name, zone, zoneInsight }) => linkOf(name, zoneInsight, zone.enabled))
    .sort((a, b) => RANK.indexOf(a.tone) - RANK.indexOf(b.tone));

/** How a zone stands to its global, in a word or two. */
export function globalLinkOf({
  name = "",
  state,
  zoneInsight,
}: Schemas["ZoneLink"]): Pick<Link, "tone" | "state" | "since"> {
  if (state === "member") return linkOf(name, zoneInsight as ZoneInsight | null);
  if (state === "waiting") return { tone: "bad", state: "Not joined" };
  return { tone: "neutral", state: state === "left" ? "Left" : "None" };
}
