// Reads that follow the control plane. Each names the kinds on which it depends, and is repeated
// when one of them changes.

import {
  keepPreviousData,
  QueryClient,
  type UseQueryResult,
  useQuery,
} from "@tanstack/react-query";
import type { ClientPathsWithMethod, FetchOptions, MethodResponse } from "openapi-fetch";
import { ApiError, api, getJson, isOutage, ok, type Query } from "../api/client";
import type { paths } from "../api/schema";

export interface Live {
  /**
   * The types whose changes repeat the read. "policies" stands for all kinds of policies, and "*"
   * for all kinds except insights.
   */
  watch?: readonly string[];
  /** Only changes in this mesh, and those of global kinds, count. */
  mesh?: string;
  /**
   * Repeats the read at this interval in milliseconds while the tab is visible. It is for data that
   * is not a resource.
   */
  poll?: number;
  enabled?: boolean;
  /**
   * Keeps the previous result while one for other parameters loads, as a list does between pages.
   */
  keepPrevious?: boolean;
}

export const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      refetchOnWindowFocus: false,
      // A control plane on this machine is reachable while the browser is offline.
      networkMode: "always",
      gcTime: 60_000,
      retry: (failures, error) =>
        failures < 1 && error instanceof ApiError && [0, 429].includes(error.status),
    },
    mutations: { networkMode: "always" },
  },
});

/** A read that met an outage is repeated at this interval, since no change announces its end. */
const OUTAGE_POLL = 10_000;

/** Any read. The key must hold everything on which the result depends. */
export function useLive<T>(
  key: readonly unknown[],
  read: (signal: AbortSignal) => Promise<T>,
  live: Live = {},
): UseQueryResult<T> {
  return useQuery<T>({
    queryKey: key,
    queryFn: ({ signal }) => read(signal),
    meta: { watch: live.watch, mesh: live.mesh, poll: live.poll },
    refetchInterval: ({ state }) =>
      isOutage(state.error) ? Math.min(OUTAGE_POLL, live.poll ?? OUTAGE_POLL) : live.poll,
    // Several components of a page may ask for the same.
    staleTime: live.poll ?? 1000,
    enabled: live.enabled,
    placeholderData: live.keepPrevious ? keepPreviousData : undefined,
  });
}

/** Reads of one URL share their request and their result, whichever hook makes them. */
const keyOf = (path: string, query: Query = {}) => [
  path,
  Object.fromEntries(
    Object.entries(query).filter(([, value]) => value !== undefined && value !== ""),
  ),
];

type GetPath = ClientPathsWithMethod<typeof api, "get">;
type Body<P extends GetPath> = Exclude<
  MethodResponse<typeof api, "get", P>,
  { apiVersion: string }
>;
type Params<P extends GetPath> = NonNullable<FetchOptions<paths[P]["get"]>["params"]>;
type AnyGet = (
  path: string,
  init: { params: unknown; signal: AbortSignal },
) => Parameters<typeof ok>[0];

/**
 * A typed GET: `useGet("/meshes/{mesh}/dataplanes/_overview", { path: { mesh } }, { watch:
 * ["Dataplane"], mesh })`.
 */
export function useGet<P extends GetPath>(
  path: P,
  params: Params<P>,
  live?: Live,
): UseQueryResult<Body<P>> {
  const { path: parts = {}, query } = params as { path?: Record<string, string>; query?: Query };
  const filled = path.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(parts[name] ?? ""));
  return useLive(
    keyOf(filled, query),
    (signal) => ok((api.GET as AnyGet)(path, { params, signal })) as Promise<Body<P>>,
    live,
  );
}

/**
 * A GET of a path that depends on a kind: `useJson<List<Resource>>(listPath(type, mesh),
 * list.query, { watch: [type], mesh })`.
 */
export function useJson<T>(path: string, query?: Query, live?: Live): UseQueryResult<T> {
  return useLive(keyOf(path, query), (signal) => getJson<T>(path, query, signal), live);
}
