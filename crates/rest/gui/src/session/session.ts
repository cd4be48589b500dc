// Who is logged in. The credential is in a cookie that scripts cannot read, so the API has to say
// it.

import { useEffect } from "react";
import { ApiError, api, ok, type Schemas, sessionEvents } from "../api/client";
import { basePath } from "../config";
import { useLive } from "../live/hooks";

export interface Session {
  methods: Schemas["LoginMethods"];
  /** It is missing for an anonymous caller. */
  user?: Schemas["Principal"];
  /** The browser had a credential that is no longer valid. */
  hasEnded: boolean;
}

async function read(signal: AbortSignal): Promise<Session> {
  const whoAmI = () => ok(api.GET("/who-am-i", { signal }));
  let hasEnded = false;
  const caller = whoAmI().catch(async (error: unknown) => {
    if (!(error instanceof ApiError && error.status === 401)) throw error;
    // While the browser sends the cookie, it cannot even do what anonymous callers may.
    hasEnded = true;
    await ok(api.DELETE("/auth/session"));
    return whoAmI();
  });
  const [methods, { name = "", groups = [] }] = await Promise.all([
    ok(api.GET("/auth", { signal })),
    caller,
  ]);
  return {
    methods,
    user: groups.includes("mesh-system:unauthenticated") ? undefined : { name, groups },
    hasEnded,
  };
}

export function useSession() {
  const query = useLive(["session"], read, { poll: 60_000 });
  const { refetch } = query;
  useEffect(() => {
    const check = () => void refetch({ cancelRefetch: false });
    sessionEvents.addEventListener("refused", check);
    return () => sessionEvents.removeEventListener("refused", check);
  }, [refetch]);
  return query;
}

/**
 * The browser's path for a path of the GUI. Anything else gives the overview, so that a link to the
 * login cannot lead to another site.
 */
export const browserPath = (path: string) =>
  basePath + (/^\/(?![/\\])[!-~]{0,900}$/.test(path) ? path : "/");

/** Loads the GUI again, so that nothing of the previous user stays in memory. */
export const restartAt = (path: string) => window.location.assign(browserPath(path));
