// Reads from the Envoy of a Dataplane, ZoneIngress or ZoneEgress, through the control plane.

import { useQuery } from "@tanstack/react-query";
import { getJson, getText } from "../../api/client";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import { queryClient, useLive } from "../../live/hooks";
import { clustersOf, dumpEntries } from "./pages";
import { parseSample, type Sample, withSample } from "./stats";

export interface Stats {
  history: Sample[];
  /** The latest page, and the one before it. */
  text: string;
  previous?: string;
}

/**
 * Follows the statistics while the page is visible. The second sample comes early, so that rates
 * appear soon.
 */
export function useStats(proxy: ResourceRef, enabled = true) {
  const path = `${resourcePath(proxy)}/stats`;
  const queryKey = ["traffic", path];
  return useQuery<Stats>({
    queryKey,
    queryFn: async ({ signal }) => {
      const text = await getText(path, undefined, signal);
      const earlier = queryClient.getQueryData<Stats>(queryKey);
      const history = withSample(earlier?.history ?? [], parseSample(text, Date.now()));
      return { history, text, previous: history.length > 1 ? earlier?.text : undefined };
    },
    refetchInterval: ({ state }) =>
      state.data?.history.length === 1 && !state.error ? 1500 : 5000,
    staleTime: 1000,
    structuralSharing: false,
    enabled,
  });
}

/** The dump is large, so it is read only when its view opens or the user asks. */
export function useDump(proxy: ResourceRef) {
  const path = `${resourcePath(proxy)}/xds`;
  return useQuery({
    queryKey: ["dump", path],
    queryFn: async ({ signal }) => {
      const dump = await getJson<unknown>(path, { include_eds: true }, signal);
      return { dump, entries: dumpEntries(dump) };
    },
    staleTime: 10_000,
    structuralSharing: false,
  });
}

export function useClusters(proxy: ResourceRef, enabled = true) {
  const path = `${resourcePath(proxy)}/clusters`;
  return useLive(
    ["clusters", path],
    async (signal) => clustersOf(await getJson(path, { format: "json" }, signal)),
    { enabled },
  );
}

/** A page as Envoy writes it. */
export function useTextPage(
  proxy: ResourceRef,
  page: "stats" | "clusters",
  query?: { usedonly: boolean },
) {
  const path = `${resourcePath(proxy)}/${page}`;
  return useLive(["text", path, query], (signal) => getText(path, query, signal));
}
