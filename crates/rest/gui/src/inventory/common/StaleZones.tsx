import type { Schemas } from "../../api/client";
import { sentence } from "../../policies/summary";
import { Notice } from "../../ui";

/** Says for which zones an answer of the global may be wrong. */
export function StaleZones({ of }: { of?: { staleZones?: readonly Schemas["StaleZone"][] } }) {
  const stale = of?.staleZones ?? [];
  const zones = [...new Set(stale.map(({ zone }) => zone))];
  if (!zones.length) return null;
  const which = zones.length > 1 ? `${zones.length} zones` : `zone ${zones[0]}`;
  return (
    <Notice tone="warn" title={`This may be wrong for ${which}`}>
      {stale.map(({ message }) => (
        <div key={message}>{sentence(message)}</div>
      ))}
    </Notice>
  );
}
