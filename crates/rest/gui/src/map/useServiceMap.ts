import { useMemo, useState } from "react";
import { api, ok } from "../api/client";
import { useLive } from "../live/hooks";
import { record } from "./history";
import { indexOf } from "./model";

/**
 * Polls the map while the tab is visible. The control plane reads the proxies only as long as
 * somebody does.
 */
export function useServiceMap(mesh: string, query: { service?: string; declared?: boolean }) {
  const [isStarting, setStarting] = useState(true);
  const read = async (signal: AbortSignal) => {
    const map = await ok(
      api.GET("/meshes/{mesh}/_service-map", { params: { path: { mesh }, query }, signal }),
    );
    if (!query.service) record(mesh, map);
    setStarting(map.statistics === "starting");
    return map;
  };
  const result = useLive(["service-map", mesh, query], read, {
    poll: isStarting ? 1500 : 4000,
    keepPrevious: true,
  });
  return { result, index: useMemo(() => result.data && indexOf(result.data), [result.data]) };
}
