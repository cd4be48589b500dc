// Previews a change, and makes it.

import { useMutation, useQuery } from "@tanstack/react-query";
import { useEffect, useRef, useState } from "react";
import { ApiError, api, ok, type Schemas } from "../../api/client";
import { writeWatched } from "./watch";

export type Change = { batch: Schemas["BatchRequest"] } | { rollback: Schemas["RollbackRequest"] };

/** The limit of a message, in bytes. */
export const MAX_MESSAGE = 500;

/**
 * For an answer that is expensive, or that must not change while the user reads it. It is not kept.
 */
export const ONCE = { gcTime: 0, staleTime: "static" } as const;

/** With `skipImpact` it only validates. */
export function usePreview(change: Change | undefined, skipImpact = false) {
  return useQuery({
    queryKey: ["preview", change, skipImpact],
    queryFn: ({ signal }) => ok(api.POST("/_preview", { body: { ...change, skipImpact }, signal })),
    enabled: change !== undefined,
    ...ONCE,
  });
}

interface Write {
  change: Change;
  message: string;
  /** For how many seconds the control plane watches a batch, which it rolls back if calls fail. */
  watch?: number;
}

/**
 * `measuring` says what a watched write does before it is stored. Leaving the page in that time
 * cancels it.
 */
export function useWrite(onSuccess: (result: Schemas["BatchResult"]) => void) {
  const [measuring, setMeasuring] = useState<string>();
  const cancel = useRef<AbortController>(undefined);
  useEffect(() => () => cancel.current?.abort(), []);
  const mutationFn = ({ change, message, watch }: Write) => {
    if (!("batch" in change))
      return ok(api.POST("/_rollback", { body: { ...change.rollback, message } }));
    const batch = { ...change.batch, message: message || change.batch.message };
    if (!watch) return ok(api.POST("/_batch", { body: batch }));
    cancel.current = new AbortController();
    return writeWatched(batch, watch, setMeasuring, cancel.current.signal).finally(() =>
      setMeasuring(undefined),
    );
  };
  return { ...useMutation({ mutationFn, onSuccess }), measuring };
}

/** Whether a failed write may have taken effect. That includes a response that breaks off. */
export const isOutcomeUnknown = (error: Error) =>
  !(error instanceof ApiError) || [0, 500, 502, 504].includes(error.status);
