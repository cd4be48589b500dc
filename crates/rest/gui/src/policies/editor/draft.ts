// The text that is being edited, and the stored version from which it began.

import { ApiError, request } from "../../api/client";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import { useLive } from "../../live/hooks";
import { toYaml } from "../../ui/YamlView";
import { useKeptDraft } from "../drafts";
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

/** With a key, the tab keeps unsaved text through a reload or a new login. */
export function useDraft(key: string | undefined, initial: string) {
  const fresh = { base: initial, text: initial, message: "", watch: 0 };
  const { draft, ...kept } = useKeptDraft(key, fresh, ({ base, text }) => text !== base);
  return { ...draft, ...kept, isDirty: draft.text !== draft.base };
}
