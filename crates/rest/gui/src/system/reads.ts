// The reads that the Overview and the Cluster page share.

import { useQueries } from "@tanstack/react-query";
import { useEffect, useRef } from "react";
import { api, ok } from "../api/client";
import { config } from "../config";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import { isUnsettled, type Report } from "./report";

/** Members are not resources, so no change announces that one has failed. */
export const useCluster = (poll: number) =>
  useGet("/cluster", {}, { poll, enabled: useCan().action("ADMINISTER_CLUSTER") });

/** A zone's name, and its connection to its global. */
export function useOwnZone() {
  const enabled = useCan().action("ADMINISTER_CLUSTER") && config.mode === "zone";
  return useGet("/zone", {}, { watch: ["ZoneInsight"], enabled }).data;
}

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

/** The milliseconds between two reads of the incidents. */
export const incidentInterval = (pace: number) => Math.max(10_000, 6000 * pace);

const zoneCheckInterval = (pace: number) => Math.max(30_000, 6000 * pace);

/**
 * The checks read every policy and insight. They run at an interval and whenever `states` changes,
 * but never two at a time.
 */
export function useChecks(states: string, enabled: boolean, pace: number) {
  const report = useGet("/_check", {}, { poll: incidentInterval(pace), enabled });
  const { isFetching, refetch } = report;
  const checked = useRef<string>(undefined);
  useEffect(() => {
    if (!enabled || checked.current === states || (isFetching && checked.current)) return;
    checked.current = states;
    void refetch({ cancelRefetch: false });
  }, [states, enabled, isFetching, refetch]);
  return report;
}

/** The most zones that the Overview asks for their own checks. */
const CHECKED_ZONES = 20;

/** The checks that connected zones run on themselves. `unchecked` are the zones without an answer. */
export function useZoneChecks(connected: readonly string[], pace: number) {
  const results = useQueries({
    queries: connected.slice(0, CHECKED_ZONES).map((zone) => ({
      queryKey: ["zone-check", zone],
      queryFn: ({ signal }: { signal: AbortSignal }) =>
        ok(api.GET("/_check", { params: { query: { zone } }, signal })),
      // A zone's finding must not outlast the global's own view of the same fault.
      refetchInterval: ({ state }: { state: { data?: Report } }) =>
        isUnsettled(state.data) ? incidentInterval(pace) : zoneCheckInterval(pace),
      staleTime: incidentInterval(pace),
    })),
  });
  const reports = connected.flatMap((zone, index) => {
    const result = results[index];
    return result?.isSuccess ? [{ zone, report: result.data }] : [];
  });
  return { reports, unchecked: connected.filter((_, index) => !results[index]?.isSuccess) };
}
