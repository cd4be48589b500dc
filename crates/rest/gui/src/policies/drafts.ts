// What the user has typed and not saved. The tab keeps it through a reload or a new login.

import { useEffect, useState } from "react";

export const draftKey = (user: string, ...page: (string | undefined)[]) =>
  JSON.stringify(["ikada-draft", user, ...page]);

/** The stored draft. A field that it lacks, or has with another type, is that of `fresh`. */
function restore<T extends object>(key: string | undefined, fresh: T): T | undefined {
  try {
    const stored = JSON.parse((key && sessionStorage.getItem(key)) || "null");
    const fields = Object.entries(fresh).map(([name, value]) => [
      name,
      typeof stored?.[name] === typeof value ? stored[name] : value,
    ]);
    return stored ? Object.fromEntries(fields) : undefined;
  } catch {
    return undefined;
  }
}

function keep(key: string | undefined, draft: object | undefined) {
  try {
    if (key && draft) sessionStorage.setItem(key, JSON.stringify(draft));
    else if (key) sessionStorage.removeItem(key);
  } catch {
    // The storage is full or turned off. The editor still warns before it is left.
  }
}

/** Without a key nothing is stored. */
export function useKeptDraft<T extends object>(
  key: string | undefined,
  fresh: T,
  isWorthKeeping: (draft: T) => boolean = () => true,
) {
  const [restored] = useState(() => restore(key, fresh));
  const [draft, setDraft] = useState(restored ?? fresh);
  const isKept = isWorthKeeping(draft);
  useEffect(() => keep(key, isKept ? draft : undefined), [key, draft, isKept]);

  return {
    draft,
    wasRestored: !!restored,
    update: (changes: Partial<T>) => setDraft((old) => ({ ...old, ...changes })),
    forget: () => keep(key, undefined),
  };
}
