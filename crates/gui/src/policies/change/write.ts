// Previews a change, and makes it.

import { useMutation, useQuery } from "@tanstack/react-query";
import { ApiError, api, ok, type Schemas } from "../../api/client";

export type Change = { batch: Schemas["BatchRequest"] } | { rollback: Schemas["RollbackRequest"] };

/** The limit of a message, in bytes. */
export const MAX_MESSAGE = 500;

/** A preview is expensive, so it does not follow the control plane, and is not kept. With `skipImpact` it only validates. */
export function usePreview(change: Change | undefined, skipImpact = false) {
  return useQuery({
    queryKey: ["preview", change, skipImpact],
    queryFn: ({ signal }) => ok(api.POST("/_preview", { body: { ...change, skipImpact }, signal })),
    enabled: change !== undefined,
    gcTime: 0,
    staleTime: "static",
  });
}

export function useWrite(onSuccess: (result: Schemas["BatchResult"]) => void, onError?: (error: Error) => void) {
  const mutationFn = ({ change, message }: { change: Change; message: string }) =>
    "batch" in change
      ? ok(api.POST("/_batch", { body: { ...change.batch, message } }))
      : ok(api.POST("/_rollback", { body: { ...change.rollback, message } }));
  return useMutation({ mutationFn, onSuccess, onError });
}

/** Whether a failed write may have taken effect. That includes a response that breaks off. */
export const isOutcomeUnknown = (error: Error) => !(error instanceof ApiError) || [0, 500, 502, 504].includes(error.status);
