// The latest writes, one entry for each.

import { api, ok, type Schemas } from "../api/client";
import { useLive } from "../live/hooks";
import { Empty } from "../ui";

export interface Write {
  /** The first change of the revision. */
  entry: Schemas["HistoryEntry"];
  /** The number of its other changes. */
  others: number;
}

/**
 * One large batch can fill the first page, and so can the services that the control plane
 * generates.
 */
const PAGE_SIZES = [50, 1000];

export const NO_WRITES = (
  <Empty title="No recent change of a user was found">
    What the control plane writes itself is only among all changes.
  </Empty>
);

/**
 * What the control plane writes itself is left out, because it would displace the changes of
 * people.
 */
export function useRecentWrites(limit: number, mesh?: string) {
  const read = async (signal: AbortSignal) => {
    const writes = new Map<number, Write>();
    let before: number | undefined;
    for (const size of PAGE_SIZES) {
      const { items, nextBefore } = await ok(
        api.GET("/_history", { params: { query: { mesh, before, size } }, signal }),
      );
      for (const entry of items.filter(({ source }) => source !== "controlPlane")) {
        const first = writes.get(entry.revision);
        if (first) first.others++;
        else writes.set(entry.revision, { entry, others: 0 });
      }
      if (!nextBefore || writes.size >= limit) break;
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
