// A global keeps what a zone reported last, so the proxies of a zone that is cut off still look
// online. Every figure that is counted from those reports must say so.

import { config } from "../../config";
import { useCan } from "../../session/permissions";
import { type Link, linksOf } from "../../system/kds";
import { useZones } from "../../system/reads";
import { Notice, ResourceLink, Time } from "../../ui";
import { useMeshHealth } from "./health";
import { type Named, zoneOf } from "./names";

const isOffline = ({ state, stream }: Link) => state === "Not synced" || !!stream?.disconnectTime;

interface OfflineZone {
  name: string;
  since?: string;
  /** It has a connection, over which it has not sent its state yet. */
  isConnected?: boolean;
}

/** It is undefined for a user who may read neither the zones nor the health of the mesh. */
function useOfflineZones(mesh?: string): readonly OfflineZone[] | undefined {
  const { enabled, query } = useZones();
  const inspected = config.mode === "global" && !enabled ? mesh : undefined;
  const can = useCan(inspected);
  const health = useMeshHealth(inspected);
  if (config.mode !== "global" || !can.ready) return [];
  if (enabled) {
    return linksOf(query.data?.items ?? [])
      .filter(isOffline)
      .map(({ name, stream }) => ({
        name,
        since: stream?.disconnectTime,
        isConnected: !stream?.disconnectTime,
      }));
  }
  if (!mesh || !can.action("INSPECT")) return undefined;
  const stale = health?.staleZones ?? [];
  return stale.filter(({ cause }) => cause === "offline").map(({ zone }) => ({ name: zone }));
}

/** Whether the figures of a zone, or else those of the whole mesh, may be old. */
export function useIsOld(mesh?: string, zone?: string): boolean {
  return useOfflineZones(mesh)?.some(({ name }) => !zone || name === zone) ?? true;
}

/** Without resources, the page has figures of all zones. */
export function OfflineZones({ mesh, of: resources }: { mesh?: string; of?: readonly Named[] }) {
  const seesZones = useCan().type("read", "Zone");
  const shown = resources && new Set(resources.map(zoneOf));
  const offline = useOfflineZones(mesh)?.filter(({ name }) => shown?.has(name) ?? true);
  return offline?.map(({ name, since, isConnected }) => (
    <Notice
      key={name}
      tone="warn"
      title={`Zone ${name} is ${isConnected ? "not synced" : "offline"}`}
    >
      This page {resources ? "shows" : "may include"} the last report of{" "}
      {seesZones ? <ResourceLink to={{ type: "Zone", name }} /> : name}
      {since && (
        <>
          , which disconnected <Time value={since} />
        </>
      )}
      .
    </Notice>
  ));
}
