import { useSyncExternalStore } from "react";

export interface Connection {
  /** `lost`: the node does not answer. `no-quorum`: it answers with what it has. */
  state: "connecting" | "live" | "no-quorum" | "lost";
  /** When this state began. */
  since: number;
}

let current: Connection = { state: "connecting", since: Date.now() };
const listeners = new Set<() => void>();

/** Whether the pages are up to date. */
export const connection = {
  get: () => current,
  set(state: Connection["state"]) {
    if (state === current.state) return;
    current = { state, since: Date.now() };
    for (const listener of listeners) listener();
  },
  subscribe(listener: () => void) {
    listeners.add(listener);
    return () => void listeners.delete(listener);
  },
};

export const useConnection = () => useSyncExternalStore(connection.subscribe, connection.get);
