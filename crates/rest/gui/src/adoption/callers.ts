// The words for a caller in plain text, which all pages share.

import type { Schemas } from "../api/client";
import { count, duration } from "../format";
import { meshLink } from "../links";
import type { Tone } from "../ui";

export type PlainTextCall = Schemas["PlainTextCall"];

export const adoptionLink = (mesh: string, service: string) =>
  `${meshLink(mesh, "adoption")}?${new URLSearchParams({ service })}`;

export const machineText = ({ workloads }: PlainTextCall) =>
  workloads.length ? `the machine of ${workloads.join(", ")}` : "outside the mesh";

export function lastCallText({ bypasses, secondsAgo }: PlainTextCall): string {
  if (bypasses) return "connected, past the sidecar";
  return secondsAgo ? `${duration(secondsAgo * 1000)} ago` : "now";
}

/** The rejection of a caller that has never reached the application, such as a scan, is no fault. */
export function outcomeOf(call: PlainTextCall): { tone: Tone; text: string } {
  if (call.outcome === "allowed") return { tone: "info", text: "Allowed by address" };
  if (call.outcome === "accepted") return { tone: "warn", text: "Accepted" };
  if (call.bypasses) return { tone: "bad", text: "Rejected when it reconnects" };
  return { tone: call.accepted > 0 ? "bad" : "neutral", text: "Rejected" };
}

/** The first few of some names. An ellipsis stands for further ones whose number is unknown. */
export function shortList(names: readonly string[], isComplete = true, shown = 3): string {
  const distinct = [...new Set(names)];
  const first = distinct.slice(0, shown).join(", ");
  if (!isComplete) return `${first}, …`;
  return distinct.length > shown ? `${first} and ${count(distinct.length - shown)} more` : first;
}
