import { useMemo } from "react";
import { api, ok } from "../api/client";
import { queryClient, useLive } from "../live/hooks";
import { record } from "./history";
import { indexOf, type ServiceMap } from "./model";

/**
 * Polls the map while the tab is visible. The control plane reads the proxies only as long as
 * somebody does.
 */
export function useServiceMap(
  mesh: string,
  query: { service?: string; declared?: boolean },
  enabled = true,
) {
  const key = ["service-map", mesh, query];
  const read = async (signal: AbortSignal) => {
    const map = await ok(
      api.GET("/meshes/{mesh}/_service-map", { params: { path: { mesh }, query }, signal }),
    );
    if (!query.service) record(mesh, map);
    return map;
  };
  const statistics = queryClient.getQueryData<ServiceMap>(key)?.statistics ?? "starting";
  const poll = statistics === "starting" ? 1500 : 4000;
  const result = useLive(key, read, { poll, enabled, keepPrevious: true });
  return { result, index: useMemo(() => result.data && indexOf(result.data), [result.data]) };
}
