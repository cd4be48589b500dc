// A write whose effect on traffic the control plane watches. Its stream outlives the page that
// began it.

import { skipToken, useQuery } from "@tanstack/react-query";
import { ApiError, expectChange, request, type Schemas } from "../../api/client";
import { eventParser } from "../../live/events";
import { queryClient } from "../../live/hooks";

export type Watched = Schemas["WatchedWrite"] & {
  /** The stream ended before the watch did. */
  isLost?: boolean;
};

export const isRunning = ({ state }: Watched) =>
  state === "measuring" || state === "waiting" || state === "watching";

queryClient.setQueryDefaults(["watch"], { gcTime: 3_600_000, staleTime: "static" });

/** The watch of a revision, if this tab began it. */
export const useWatched = (revision: number) =>
  useQuery<Watched>({ queryKey: ["watch", revision], queryFn: skipToken }).data;

interface WatchedRequest {
  batch: Schemas["BatchRequest"];
  seconds: number;
  previewId?: string;
}

async function* statesOf(
  { batch, seconds, previewId }: WatchedRequest,
  signal: AbortSignal,
): AsyncGenerator<Watched> {
  const body: Schemas["WatchRequest"] = { batch, seconds, rollbackOnError: true };
  const init = {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal,
  };
  const reader = (await request("/_batch/watch", { previewId }, init)).body
    ?.pipeThrough(new TextDecoderStream())
    .getReader();
  const parse = eventParser();
  for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) {
    for (const { name, data } of parse(piece.value)) if (name === "state") yield data as Watched;
  }
}

async function follow(revision: number, first: Watched, rest: AsyncGenerator<Watched>) {
  let last = first;
  const show = (state: Watched) => {
    last = state;
    if (state.rollback) expectChange();
    queryClient.setQueryData(["watch", revision], state);
  };
  show(first);
  try {
    for await (const state of rest) show(state);
  } catch {
    // The last state says whether the stream was complete.
  }
  if (isRunning(last)) show({ ...last, isLost: true });
}

/** Resolves when the batch is stored. Until then, `cancel` stops it. */
export async function writeWatched(
  write: WatchedRequest,
  onMeasuring: (text: string) => void,
  cancel: AbortSignal,
) {
  const stop = new AbortController();
  const abort = () => stop.abort();
  cancel.addEventListener("abort", abort);
  const states = statesOf(write, stop.signal);
  for (let next = await states.next(); !next.done; next = await states.next()) {
    const { result, summary, status } = next.value;
    if (result) {
      cancel.removeEventListener("abort", abort);
      expectChange();
      // The answer to a repeated request says nothing about the watch of the first one.
      if (result.written) void follow(result.revision, next.value, states);
      else stop.abort();
      return result;
    }
    if (!isRunning(next.value)) throw new ApiError(status ?? 409, { detail: summary });
    onMeasuring(summary);
  }
  throw new Error("The connection to the control plane broke.");
}
