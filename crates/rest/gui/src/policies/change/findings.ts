// Reads an impact so that what was not examined cannot be taken for unaffected.

import type { Schemas } from "../../api/client";

/** What a preview has found of one sort, and whether there may be more. */
export type PreviewFindings<T> =
  | { state: "complete"; found: readonly T[] }
  | { state: "unknown"; found: readonly T[]; reasons: readonly string[] };

const SKIPPED = ["The control plane has not looked for them."];

const findings = <T>(found: readonly T[], reasons: readonly string[]): PreviewFindings<T> =>
  reasons.length ? { state: "unknown", found, reasons } : { state: "complete", found };

export const isKnownEmpty = ({ state, found }: PreviewFindings<unknown>) =>
  state === "complete" && !found.length;

export const changesSomething = ({ resources }: Schemas["Preview"]) =>
  resources.some(({ outcome }) => outcome !== "unchanged" && outcome !== "skipped");

export function findingsOf(impact: Schemas["Impact"]) {
  const { proxies, permissions, permissionsOutcome = "unknown", incomplete, unreachable } = impact;
  const skipsPermissions = permissionsOutcome === "unknown" && !incomplete.length;
  return {
    proxies: findings(proxies, incomplete),
    permissions: findings(permissions, skipsPermissions ? SKIPPED : incomplete),
    lost: findings(unreachable?.calls ?? [], unreachable?.incomplete ?? SKIPPED),
  };
}
