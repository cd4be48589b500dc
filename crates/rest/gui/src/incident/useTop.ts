import { useGet } from "../live/hooks";
import type { Can } from "../session/permissions";
import type { Focus } from "./top";

export const maySeeRates = (can: Can) => can.action("INSPECT") && can.action("VIEW_STATS");

/** Polls while the tab is visible. The control plane reads the proxies only for a request. */
export const useTop = (mesh: string, query: Focus & { limit?: number; history?: boolean }) =>
  useGet("/meshes/{mesh}/_top", { path: { mesh }, query }, { poll: 3000 });
