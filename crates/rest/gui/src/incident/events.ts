// What the entries of `_events` mean.

import { queryString, type Schemas } from "../api/client";
import { listLink, resourceLink } from "../links";
import { mapLink } from "../map/links";
import { revisionLink } from "../policies/links";
import type { Tone } from "../ui";

export type Event = Schemas["Event"];

export const KINDS: Record<Event["kind"], readonly [string, Tone]> = {
  "proxy-rejected": ["Proxy rejected", "bad"],
  "proxy-accepted": ["Proxy accepted", "ok"],
  "client-rejected": ["Client rejected", "warn"],
  "zone-proxy-joined": ["Zone proxy joined", "ok"],
  "zone-proxy-left": ["Zone proxy left", "warn"],
  "zone-proxy-deleted": ["Zone proxy deleted", "warn"],
  "zone-online": ["Zone online", "ok"],
  "zone-offline": ["Zone offline", "bad"],
  "zone-deleted": ["Zone deleted", "warn"],
  "zone-drained": ["Zone drained", "warn"],
  "zone-enabled": ["Zone enabled", "ok"],
  "service-down": ["Service down", "bad"],
  "service-up": ["Service up", "ok"],
  "failover-began": ["Failover began", "warn"],
  "failover-ended": ["Failover ended", "ok"],
  "leader-changed": ["Leader changed", "info"],
  revision: ["Revision", "neutral"],
  unknown: ["Other", "neutral"],
};

/**
 * The page about an event's resource. A proxy has the name that it has in its zone, and may be gone,
 * so its link searches the list.
 */
export function subjectLink({ kind, resource, revision, zone }: Event): string | undefined {
  if (typeof revision === "number") return revisionLink(revision, resource?.mesh);
  if (!resource || kind === "zone-deleted" || kind === "zone-proxy-deleted") return undefined;
  if (resource.type === "Zone") return resourceLink(resource);
  // The map has every kind of service, and shows where its calls go instead.
  if (/^(service|failover)-/.test(kind) && resource.mesh)
    return mapLink(resource.mesh, { service: resource.name });
  const q = [resource.name, zone && `zone:${zone}`].filter(Boolean).join(" ");
  return listLink(resource.type, resource.mesh) + queryString({ q });
}

type Option = readonly [value: string, text: string];

/** A URL may have a value that a filter does not offer, such as a time or a deleted zone. */
export const withCurrent = (options: readonly Option[], current: string): readonly Option[] =>
  options.some(([value]) => value === current) ? options : [...options, [current, current]];
