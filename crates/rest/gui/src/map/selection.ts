// What the panel beside the map shows. It is part of the URL.

import { useSearchParams } from "react-router";

/** The parameters of the form that explains any call. */
export const QUESTION = ["client", "service", "port", "method", "path"] as const;

export type Selection = Partial<
  Record<"node" | "from" | "to" | "panel" | (typeof QUESTION)[number], string>
>;

/** Clears the selection. */
export const NOTHING: Selection = Object.fromEntries(
  ["node", "from", "to", "panel", ...QUESTION].map((name) => [name, ""]),
);

/** Makes links that change the selection or other parameters, and keep the rest. */
export function useSelectionLink() {
  const [current] = useSearchParams();
  return (changes: Selection & Record<string, string>) => {
    const params = new URLSearchParams(current);
    for (const [name, value] of Object.entries({ ...NOTHING, ...changes }))
      value ? params.set(name, value) : params.delete(name);
    return `?${params}`;
  };
}
