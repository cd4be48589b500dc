// The one stream of a tab. It says which kinds have changed, and whether the node has a quorum.

import { expectChange, request } from "../api/client";
import { connection } from "./connection";
import { eventParser, type ServerEvent } from "./events";
import { queryClient } from "./hooks";
import { type Change, Refresher } from "./refresher";

/** The node sends an event at once, and then at least every 15 s. */
const FIRST_EVENT = 10_000;
const SILENCE = 25_000;
const LONGEST_PAUSE = 8000;

const refresher = new Refresher(queryClient.getQueryCache());

function handle({ name, data }: ServerEvent) {
  if (name === "changed") {
    expectChange();
    refresher.changed((data as { changes: Change[] }).changes);
  }
  // The pages wait for the first stream. Only the permissions are read before it, and they are
  // polled.
  if (name === "synced" && connection.get().state === "connecting")
    refresher.changed(undefined, ({ poll }) => !poll);
  else if (name === "synced" || name === "resync") refresher.changed();
  if (name === "status") {
    const [before, now] = [
      connection.get().state,
      (data as { quorum: boolean }).quorum ? "live" : "no-quorum",
    ] as const;
    connection.set(now);
    if (before === "no-quorum" && now === "live") refresher.changed();
  }
}

/** Reads one stream until it ends or falls silent. */
async function listen(stop: AbortSignal) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), FIRST_EVENT);
  try {
    const init = {
      signal: AbortSignal.any([stop, silence.signal]),
      headers: { "Ikada-Read": "stale" },
      cache: "no-store",
    } as const;
    const reader = (await request("/_watch", { summary: true }, init)).body
      ?.pipeThrough(new TextDecoderStream())
      .getReader();
    const parse = eventParser();
    for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE);
      parse(piece.value).forEach(handle);
    }
  } finally {
    clearTimeout(timer);
    // A reverse proxy that buffers holds the stream back, and reads still work through it.
    if (silence.signal.aborted) refresher.changed();
  }
}

async function follow(stop: AbortSignal) {
  let pause = 0;
  while (!stop.aborted) {
    const start = Date.now();
    const error = await listen(stop).catch((error: unknown) => error);
    if (stop.aborted) return;
    if (error) connection.set("lost");
    pause = Date.now() - start > 30_000 ? 250 : Math.min(LONGEST_PAUSE, pause * 2 + 500);
    await new Promise((resolve) => setTimeout(resolve, pause * (0.75 + Math.random() / 2)));
  }
}

/**
 * Keeps the reads up to date until the returned function is called.
 * A hidden tab has no stream, because a browser opens only six connections to a server that speaks
 * HTTP/1.1.
 */
export function followChanges(): () => void {
  let stop = new AbortController();
  const restart = () => {
    stop.abort();
    stop = new AbortController();
    if (!document.hidden) void follow(stop.signal);
  };
  restart();
  document.addEventListener("visibilitychange", restart);
  return () => {
    document.removeEventListener("visibilitychange", restart);
    stop.abort();
  };
}
