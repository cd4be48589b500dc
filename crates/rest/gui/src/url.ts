// State that lives in the URL.

import { useCallback } from "react";
import { useNavigate, useParams, useSearchParams } from "react-router";
import type { Query } from "./api/client";
import { parseSearch } from "./search";

/** A parameter of the route, such as `mesh`. */
export const usePathParam = (name: string) => useParams()[name] ?? "";

/** Changes several query parameters at once. An empty value removes one. */
export function useSetParams() {
  const navigate = useNavigate();
  return useCallback(
    (changes: Record<string, string | undefined>, options?: { replace?: boolean }) => {
      const params = new URLSearchParams(window.location.search);
      for (const [key, value] of Object.entries(changes))
        value ? params.set(key, value) : params.delete(key);
      navigate({ search: params.toString() }, { preventScrollReset: true, ...options });
    },
    [navigate],
  );
}

/** One query parameter, such as a filter or the open drawer. */
export function useParam(
  name: string,
  fallback = "",
): [string, (value?: string, options?: { replace?: boolean }) => void] {
  const [params] = useSearchParams();
  const setParams = useSetParams();
  const set = useCallback(
    (value?: string, options?: { replace?: boolean }) =>
      setParams({ [name]: value === fallback ? undefined : value }, options),
    [name, fallback, setParams],
  );
  return [params.get(name) ?? fallback, set];
}

export interface ListParams {
  /** The first page is 1. */
  page: number;
  size: number;
  /** The text of the search box. */
  search: string;
  /** The parameters of the API's lists. */
  query: Query & { size: number; offset: number };
}

/**
 * The page, the order and the search text of a list, from `?page=`, `?sort=` and `?q=`. Pager,
 * Table and SearchBox change them.
 */
export function useListParams(size = 50): ListParams {
  const [params] = useSearchParams();
  const page = Math.min(1e6, Math.max(1, Math.floor(Number(params.get("page"))) || 1));
  const search = params.get("q") ?? "";
  return {
    page,
    size,
    search,
    query: {
      size,
      offset: (page - 1) * size,
      sort: params.get("sort") ?? undefined,
      ...parseSearch(search),
    },
  };
}
