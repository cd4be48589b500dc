// Previews a change, and makes it.

import { useMutation, useQuery } from "@tanstack/react-query";
import { useEffect, useRef, useState } from "react";
import { ApiError, api, ok, type Schemas } from "../../api/client";
import { changesSomething } from "./findings";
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

/**
 * Whether the stream has reported a change of a policy since a preview. Its ID covers only the
 * written resources, whereas its calls also depend on other policies.
 */
function useHasPolicyChanged(preview: Schemas["Preview"] | undefined, previewedAt: number) {
  const meshes = new Set(preview?.resources.map(({ mesh }) => mesh));
  return useQuery({
    queryKey: ["policy-changed", previewedAt],
    initialData: false,
    queryFn: () => true,
    meta: { watch: ["policies"], mesh: meshes.size === 1 ? [...meshes][0] : undefined },
    enabled: !!preview,
    ...ONCE,
  }).data;
}

/** What the user has agreed to. */
interface Confirmed {
  change: Change;
  /** The control plane writes only if the outcome is still that of this preview. */
  previewId?: string;
}

export interface WriteOptions {
  message: string;
  /** For how many seconds the control plane watches a batch, which it rolls back if calls fail. */
  watch?: number;
}

/** Whether the request was refused because something has changed since it was worked out. */
export const isConflict = (error: Error | null) =>
  error instanceof ApiError && (error.status === 409 || error.status === 412);

/**
 * Previews a change, and makes it on the condition that the preview still holds. Every write of a
 * resource goes through here. After a conflict it previews again, and so asks for new consent.
 */
export function useConfirmedWrite(
  change: Change | undefined,
  onSaved: (result: Schemas["BatchResult"]) => void,
  onConflict?: () => void,
) {
  const query = usePreview(change);
  const preview = query.isFetching || query.error ? undefined : query.data;
  const hasPolicyChanged = useHasPolicyChanged(preview, query.dataUpdatedAt);

  // Leaving the page cancels a watched write that is not stored yet.
  const [measuring, setMeasuring] = useState<string>();
  const cancel = useRef<AbortController>(undefined);
  useEffect(() => () => cancel.current?.abort(), []);

  const send = ({ change, previewId, message, watch }: Confirmed & WriteOptions) => {
    const params = { query: { previewId } };
    if (!("batch" in change))
      return ok(api.POST("/_rollback", { params, body: { ...change.rollback, message } }));
    const batch = { ...change.batch, message: message || change.batch.message };
    if (!watch) return ok(api.POST("/_batch", { params, body: batch }));
    cancel.current = new AbortController();
    const request = { batch, seconds: watch, previewId };
    return writeWatched(request, setMeasuring, cancel.current.signal).finally(() =>
      setMeasuring(undefined),
    );
  };
  // The state of the mutation reaches the button only with a later render.
  const isSending = useRef(false);
  const { mutate, reset, error, variables, isPending, isSuccess } = useMutation({
    mutationFn: send,
    onSuccess: onSaved,
    onError: (error) => {
      if (!isConflict(error)) return;
      onConflict?.();
      if (change) void query.refetch();
    },
    onSettled: () => {
      isSending.current = false;
    },
  });

  // A write whose response was lost may itself have left nothing to change. It can be repeated.
  const isUnknown = !!error && isOutcomeUnknown(error);
  const previewed = change && preview && changesSomething(preview) ? preview : undefined;
  const repeated = isUnknown && !change ? variables : undefined;
  const confirmed =
    change && previewed ? { change, previewId: previewed.previewId ?? undefined } : repeated;
  const isBusy = isPending || isSuccess;

  return {
    preview,
    previewError: query.isFetching ? null : query.error,
    previewAgain: () => void query.refetch(),
    /** The preview is not replaced unasked, so that nobody confirms one that they have not read. */
    mayHaveOtherCalls: !!previewed && hasPolicyChanged && !isBusy,
    /** What a watched write does before it is stored. */
    measuring,
    error,
    isUnknown,
    /** Nothing was written, and `preview` is not the one that the user had agreed to. */
    isOutdated: isConflict(error) && !!preview && preview.previewId !== variables?.previewId,
    isBusy,
    maySave: !!confirmed && !isBusy,
    save(options: WriteOptions) {
      if (!confirmed || isBusy || isSending.current) return;
      isSending.current = true;
      mutate({ ...confirmed, ...options });
    },
    reset,
  };
}

export type ConfirmedWrite = ReturnType<typeof useConfirmedWrite>;

/** Whether a failed write may have taken effect. That includes a response that breaks off. */
const isOutcomeUnknown = (error: Error) =>
  !(error instanceof ApiError) || [0, 500, 502, 504].includes(error.status);
