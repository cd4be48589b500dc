// What a report of `GET /_rollout` means.

import type { Schemas } from "../../api/client";
import { plural } from "../../format";
import type { Tone } from "../../ui";

export interface Progress {
  tone: Tone;
  title: string;
  /** Whether asking again can bring nothing new. */
  isFinal: boolean;
}

/**
 * A zone reports a refused resource only a moment after it has stored the rest, so a complete
 * rollout is checked for this long, in milliseconds.
 */
const SETTLING = 3000;

/** When to ask again, in milliseconds. A warning may last, so it is checked less often. */
export function nextCheck(rollout: Schemas["Rollout"] | undefined, age: number): number | false {
  const progress = rollout && progressOf(rollout);
  if (progress?.isFinal && age > SETTLING) return false;

  const isUnderWay = !progress || progress.tone === "info";
  return Math.min(isUnderWay ? 3000 : 30_000, 250 + age / 4);
}

export function progressOf({
  acknowledged,
  pending,
  proxies,
  zones = [],
  warnings = [],
  enforcement,
}: Schemas["Rollout"]): Progress {
  const failed = proxies.filter(({ state }) => state === "rejected" || state === "failed").length;
  const silent = zones.filter(({ state }) => state === "unsupported").length;
  const behind = zones.filter(({ state }) => state !== "applied").length - silent;
  if (failed) {
    // The report names at most 100 proxies.
    const more = failed === proxies.length && pending > failed ? "At least " : "";
    return {
      tone: "bad",
      title: `${more}${plural(failed, "proxy", "proxies")} cannot use this change`,
      isFinal: false,
    };
  }
  if (pending || behind) {
    const parts = [
      behind && plural(behind, "zone"),
      pending && plural(pending, "proxy", "proxies"),
    ].filter(Boolean);
    const isStuck = zones.some(({ state }) => state === "held" || state === "unreachable");
    return {
      tone: isStuck ? "warn" : "info",
      title: `Waiting for ${parts.join(" and ")}`,
      isFinal: false,
    };
  }
  // A proxy that is offline, or has no mTLS, is not pending, and still allows what it did.
  if (enforcement && enforcement !== "confirmed")
    return {
      tone: enforcement === "impossible" ? "bad" : "warn",
      title: "Stored, but not enforced by every proxy",
      isFinal: false,
    };
  if (silent)
    return {
      tone: "warn",
      title: `Rolled out as far as is known: ${plural(silent, "zone does", "zones do")} not report`,
      isFinal: true,
    };
  const tone = warnings.length || zones.some(({ reason }) => reason) ? "warn" : "ok";
  const title = acknowledged
    ? `${plural(acknowledged, "proxy has", "proxies have")} acknowledged it`
    : "no proxy is waiting for it";
  return { tone, title: `Rolled out: ${title}`, isFinal: !warnings.length };
}
