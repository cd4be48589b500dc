import { SearchX, Unplug } from "lucide-react";
import { useEffect } from "react";
import { useRouteError } from "react-router";
import { Button, Card, Empty, LinkButton, Page } from "../ui";

export function NotFound() {
  return (
    <Page title="Page not found">
      <Card>
        <Empty
          title="There is no page at this address"
          icon={<SearchX />}
          action={<LinkButton to="/">Go to the overview</LinkButton>}
        />
      </Card>
    </Page>
  );
}

/** What Chromium, Firefox, Safari and Vite say if a script or a style cannot be fetched. */
const NOT_FETCHED = /dynamically imported module|Importing a module script|Unable to preload CSS/;
const PROBE_INTERVAL = 2000;
/** A file that stays missing reloads the tab at most this often. */
const RELOAD_INTERVAL = 10_000;

/**
 * The node is down, or was upgraded and has other files. A browser remembers a failed import, so
 * only a reload helps.
 */
function NotFetched() {
  useEffect(() => {
    const stop = new AbortController();
    const probe = async () => {
      if (performance.now() < RELOAD_INTERVAL) return;
      const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(RELOAD_INTERVAL)]);
      const init = { signal, cache: "no-store" } as const;
      const response = await fetch(window.location.href, init).catch(() => undefined);
      if (!response?.ok || stop.signal.aborted) return;
      stop.abort();
      window.location.reload();
    };
    const timer = setInterval(probe, PROBE_INTERVAL);
    return () => {
      clearInterval(timer);
      stop.abort();
    };
  }, []);
  return (
    <Page title="Waiting for the control plane">
      <Card>
        <Empty title="This page cannot be loaded now" icon={<Unplug />}>
          It opens by itself as soon as the node answers.
        </Empty>
      </Card>
    </Page>
  );
}

/** A page threw, or could not be loaded. */
export function Crashed() {
  const error = useRouteError();
  if (NOT_FETCHED.test(String(error))) return <NotFetched />;
  return (
    <Page title="This page cannot be shown">
      <Card>
        <Empty
          title="Reload the page"
          command={String(error)}
          action={<Button onClick={() => window.location.reload()}>Reload</Button>}
        >
          If the error stays, please report it.
        </Empty>
      </Card>
    </Page>
  );
}
