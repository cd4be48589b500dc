// The warnings that the user has dismissed. The browser keeps them, so other users and
// `ikadactl check` still see them.

import { useState } from "react";
import { remembered } from "../shell/theme";
import type { Finding } from "./report";

const KEY = "ikada.dismissed";
const MAX_KEPT = 200;

const keyOf = ({ id, subject, zone }: Finding) => `${id} ${subject}${zone ? ` in ${zone}` : ""}`;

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
