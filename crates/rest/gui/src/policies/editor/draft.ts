// The text that is being edited, and the stored version from which it began.

import { useEffect, useState } from "react";
import { ApiError, request } from "../../api/client";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import { useLive } from "../../live/hooks";
import { toYaml } from "../../ui/YamlView";
import type { Labelled } from "../ownership";
import { editable } from "./document";

/** A stored version. All its fields are absent or empty if the resource does not exist. */
export interface Version {
  text: string;
  etag?: string;
  resource?: Labelled;
}

/** Follows the stored version of a resource. */
export function useStored(resource: ResourceRef | undefined) {
  const path = resource && resourcePath(resource);
  const read = async (signal: AbortSignal): Promise<Version> => {
    try {
      const response = await request(path ?? "", undefined, { signal });
      const stored: Labelled = await response.json();
      return {
        text: toYaml(editable(stored)),
        etag: response.headers.get("ETag")?.replace(/^W\//, ""),
        resource: stored,
      };
    } catch (error) {
      if (error instanceof ApiError && error.status === 404) return { text: "" };
      throw error;
    }
  };
  return useLive(["stored", path], read, {
    watch: [resource?.type ?? ""],
    mesh: resource?.mesh ?? undefined,
    enabled: !!path,
  });
}

export interface Draft {
  base: string;
  text: string;
  /** The message for the history. */
  message: string;
}

function restore(key: string | undefined): Draft | undefined {
  try {
    const { base, text, message } = JSON.parse((key && sessionStorage.getItem(key)) || "{}");
    return typeof base === "string" && typeof text === "string"
      ? { base, text, message: typeof message === "string" ? message : "" }
      : undefined;
  } catch {
    return undefined;
  }
}

function keep(key: string | undefined, draft: Draft | undefined) {
  try {
    if (key && draft) sessionStorage.setItem(key, JSON.stringify(draft));
    else if (key) sessionStorage.removeItem(key);
  } catch {
    // The storage is full or turned off. The page still warns before it is left.
  }
}

/** With a key, the tab keeps unsaved text through a reload or a new login. */
export function useDraft(key: string | undefined, initial: string) {
  const [restored] = useState(() => restore(key));
  const [draft, setDraft] = useState(restored ?? { base: initial, text: initial, message: "" });
  const update = (changes: Partial<Draft>) => setDraft((old) => ({ ...old, ...changes }));
  const isDirty = draft.text !== draft.base;
  useEffect(() => keep(key, isDirty ? draft : undefined), [key, draft, isDirty]);
  return { ...draft, isDirty, wasRestored: !!restored, update, forget: () => keep(key, undefined) };
}
