// The warnings that the user has dismissed. The browser keeps them, so other users and
// `ikadactl check` still see them.

import { useState } from "react";
import type { Schemas } from "../api/client";
import { remembered } from "../shell/theme";

const KEY = "ikada.dismissed";
const MAX_KEPT = 200;

type Finding = Schemas["Finding"];

const keyOf = ({ id, subject }: Finding) => `${id} ${subject}`;

export function useDismissed() {
  const [keys, setKeys] = useState(() => remembered(KEY)?.split("\n") ?? []);
  const store = (next: string[]) => {
    remembered(KEY, next.join("\n"));
    setKeys(next);
  };
  return {
    /** A finding that has become critical is shown again. */
    has: (finding: Finding) => finding.severity === "warning" && keys.includes(keyOf(finding)),
    add: (finding: Finding) => store([...keys, keyOf(finding)].slice(-MAX_KEPT)),
    clear: () => store([]),
  };
}

export type Dismissed = ReturnType<typeof useDismissed>;
