import { Menu, Moon, Sun } from "lucide-react";
import { useEffect, useRef, useState } from "react";
import { Outlet, ScrollRestoration, useLocation, useNavigation } from "react-router";
import { api, ok } from "../api/client";
import { setKinds } from "../api/kinds";
import { useConnection } from "../live/connection";
import { useLive } from "../live/hooks";
import { followChanges } from "../live/stream";
import { useCan, usePermissions } from "../session/permissions";
import type { Session } from "../session/session";
import { UserMenu } from "../session/UserMenu";
import { Button, Loaded, Loading } from "../ui";
import { ConnectionBanner, ConnectionStatus } from "./Connection";
import { Search } from "./Search";
import { Sidebar } from "./Sidebar";
import { useTheme } from "./theme";

/**
 * How long the first page waits for the stream. What it reads before the stream has started is read
 * twice.
 */
const STREAM_WAIT = 1000;

const loadKinds = async (signal: AbortSignal) => {
  const { resources } = await ok(api.GET("/_resources", { signal }));
  setKinds(resources);
  return resources;
};

export function Shell({ session }: { session: Session }) {
  const kinds = useLive(["kinds"], loadKinds);
  const permissions = usePermissions();
  const { readable } = useCan();
  const isConnecting = useConnection().state === "connecting";
  const [hasWaited, setHasWaited] = useState(false);
  // A stream has the kinds that the user could read at its start.
  useEffect(() => (readable ? followChanges() : undefined), [readable]);
  useEffect(() => {
    const timer = setTimeout(setHasWaited, STREAM_WAIT, true);
    return () => clearTimeout(timer);
  }, []);
  if (!permissions.data) return <Loaded query={permissions}>{() => null}</Loaded>;
  return (
    <Loaded query={kinds}>
      {() => (hasWaited || !isConnecting || !readable ? <Frame session={session} /> : <Loading />)}
    </Loaded>
  );
}

function Frame({ session }: { session: Session }) {
  const { theme, setTheme } = useTheme();
  const other = theme === "dark" ? "light" : "dark";
  const { key } = useLocation();
  const { readable } = useCan();
  // On a narrow screen the navigation opens over the page, until the next page is shown.
  const [menuAt, setMenuAt] = useState<string>();
  const isMenuOpen = menuAt === key;
  const content = useRef<HTMLElement>(null);
  return (
    <div
      className={isMenuOpen ? "shell menu-open" : "shell"}
      data-loading={useNavigation().state !== "idle"}
    >
      <button type="button" className="button skip" onClick={() => content.current?.focus()}>
        Skip to the content
      </button>
      <Sidebar />
      <header className="topbar">
        <button
          type="button"
          className="button quiet menu-button"
          aria-label="Navigation"
          aria-controls="navigation"
          aria-expanded={isMenuOpen}
          onClick={() => setMenuAt(isMenuOpen ? undefined : key)}
        >
          <Menu />
        </button>
        <Search />
        <span className="grow" />
        {readable && <ConnectionStatus />}
        <Button
          variant="quiet"
          aria-label={`Switch to the ${other} theme`}
          onClick={() => setTheme(other)}
        >
          {theme === "dark" ? <Sun /> : <Moon />}
        </Button>
        <UserMenu session={session} />
      </header>
      <main tabIndex={-1} ref={content}>
        <ConnectionBanner />
        <Outlet />
      </main>
      <ScrollRestoration />
    </div>
  );
}
