// The reads that the Overview and the Cluster page share.

import { config } from "../config";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";

/** Members are not resources, so no change announces that one has failed. */
export const useCluster = (poll: number) => useGet("/cluster", {}, { poll, enabled: useCan().action("ADMINISTER_CLUSTER") });

export function useZones() {
  const can = useCan();
  const enabled = config.mode === "global" && can.type("read", "Zone");
  return { enabled, query: useGet("/zones/_overview", { query: { size: 1000 } }, { watch: ["Zone", "ZoneInsight"], enabled }) };
}
