// The latest writes, one entry for each.

import { api, ok, type Schemas } from "../api/client";
import { useLive } from "../live/hooks";

export interface Write {
  /** The first change of the revision. */
  entry: Schemas["HistoryEntry"];
  /** The number of its other changes. */
  others: number;
}

/** A page ends with a whole revision, so one large batch can fill it. */
const MAX_PAGES = 4;

/** What the control plane writes itself is left out, because it would displace the changes of people. */
export function useRecentWrites(limit: number, mesh?: string) {
  const read = async (signal: AbortSignal) => {
    const writes = new Map<number, Write>();
    let before: number | undefined;
    for (let page = 0; page < MAX_PAGES && writes.size < limit; page++) {
      const { items, nextBefore } = await ok(api.GET("/_history", { params: { query: { mesh, before, size: 50 } }, signal }));
      for (const entry of items.filter(({ source }) => source !== "controlPlane")) {
        const first = writes.get(entry.revision);
        if (first) first.others++;
        else writes.set(entry.revision, { entry, others: 0 });
      }
      if (!nextBefore) break;
      before = nextBefore;
    }
    return [...writes.values()].slice(0, limit);
  };
  return useLive(["recent-writes", mesh, limit], read, {
    watch: [
      "policies",
      "Mesh",
      "MeshGateway",
      "MeshService",
      "MeshExternalService",
      "MeshMultiZoneService",
      "ExternalService",
      "AccessRole",
      "AccessRoleBinding",
    ],
    mesh,
    poll: 60_000,
  });
}
