import { useEffect, useState } from "react";
import { useLocation } from "react-router";
import { apiUrl } from "../config";
import { queryClient } from "../live/hooks";
import { Login } from "../session/Login";
import { useLogout } from "../session/logout";
import { type Session, useSession } from "../session/session";
import { Loaded, Notice } from "../ui";
import { Shell } from "./Shell";

/** Shows the login or the pages. */
function Gate({ session }: { session: Session }) {
  const { pathname, search } = useLocation();
  const [first] = useState(session);
  const name = session.user?.name;
  const hasChanged = name !== first.user?.name;
  useEffect(() => {
    if (!hasChanged) return;
    // Somebody logged in from another tab, or the session has ended.
    if (name && !session.hasEnded) window.location.reload();
    else queryClient.removeQueries({ predicate: ({ queryKey }) => queryKey[0] !== "session" });
  }, [hasChanged, name, session.hasEnded]);
  const hasEnded = first.hasEnded || hasChanged;
  if (pathname === "/login")
    return <Login session={session} next={new URLSearchParams(search).get("next") ?? "/"} />;
  if (hasEnded || (!name && session.methods.anonymousAccess === "none"))
    return <Login session={{ ...session, hasEnded }} next={pathname + search} />;
  return <Shell session={session} />;
}

export function App() {
  return useLogout() ? null : <WithSession />;
}

function WithSession() {
  const session = useSession();
  if (session.data) return <Gate session={session.data} />;
  return (
    <main className="login">
      <Loaded query={session}>{() => null}</Loaded>
      {session.error && new URL(apiUrl).origin !== window.location.origin && (
        <Notice title="This page is not on the API's host">
          The setting apiServer.rootUrl says that the API is at {apiUrl}. Open the GUI under that
          host name.
        </Notice>
      )}
    </main>
  );
}
