// The reads that the Overview and the Cluster page share.

import { useEffect, useRef } from "react";
import { config } from "../config";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";

/** Members are not resources, so no change announces that one has failed. */
export const useCluster = (poll: number) =>
  useGet("/cluster", {}, { poll, enabled: useCan().action("ADMINISTER_CLUSTER") });

export function useZones() {
  const can = useCan();
  const enabled = config.mode === "global" && can.type("read", "Zone");
  return {
    enabled,
    query: useGet(
      "/zones/_overview",
      { query: { size: 1000 } },
      { watch: ["Zone", "ZoneInsight"], enabled },
    ),
  };
}

/**
 * The factor by which the expensive reads of the Overview wait longer. Their cost grows with the
 * proxies, and the page often stays open.
 */
export const paceOf = (proxies: number) => Math.min(20, Math.max(1, Math.floor(proxies / 100)));

/**
 * The checks read every policy and insight. They run seldom, and again whenever `states` changes,
 * but never two at a time.
 */
export function useChecks(states: string, enabled: boolean, pace: number) {
  const report = useGet("/_check", {}, { poll: Math.max(30_000, 6000 * pace), enabled });
  const { isFetching, refetch } = report;
  const checked = useRef<string>(undefined);
  useEffect(() => {
    if (!enabled || checked.current === states || (isFetching && checked.current)) return;
    checked.current = states;
    void refetch({ cancelRefetch: false });
  }, [states, enabled, isFetching, refetch]);
  return report;
}
