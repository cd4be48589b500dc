// The health that the control plane computes. Kuma's status fields ignore connections and NACKs, so
// no page shows green because of them.

import type { Schemas } from "../../api/client";
import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import type { Tone } from "../../ui";

export type HealthStatus = Schemas["HealthStatus"];

export const TONES: Record<Schemas["HealthState"], Tone> = {
  healthy: "ok",
  unknown: "neutral",
  degraded: "warn",
  offline: "bad",
  failing: "bad",
};

/**
 * A node that dies or loses its quorum changes no resource, so health is polled as well as watched.
 */
export const HEALTH_POLL = 10_000;

/** It is undefined while it loads, after an error, and for a user who may not inspect the mesh. */
export function useMeshHealth(mesh = "") {
  const enabled = useCan(mesh).action("INSPECT") && mesh !== "";
  const live = {
    watch: ["MeshService", "Dataplane", "DataplaneInsight", "ZoneInsight"],
    poll: HEALTH_POLL,
    mesh,
    enabled,
  };
  const { data, error } = useGet("/meshes/{mesh}/_health", { path: { mesh } }, live);
  return error ? undefined : data;
}

/** The same for zone ingresses and egresses. */
export function useZoneProxyHealth() {
  const watch = [
    "ZoneIngress",
    "ZoneIngressInsight",
    "ZoneEgress",
    "ZoneEgressInsight",
    "ZoneInsight",
  ];
  const { data, error } = useGet(
    "/_zone-proxy-health",
    {},
    { watch, poll: HEALTH_POLL, enabled: useCan().action("INSPECT") },
  );
  return error ? undefined : data;
}
