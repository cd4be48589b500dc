import { Moon, Sun } from "lucide-react";
import { Outlet, ScrollRestoration } from "react-router";
import { setKinds } from "../api/kinds";
import { useGet } from "../live/hooks";
import { Button, Loaded } from "../ui";
import { Sidebar } from "./Sidebar";
import { useTheme } from "./theme";

export function Shell() {
  const { theme, setTheme } = useTheme();
  const other = theme === "dark" ? "light" : "dark";
  const kinds = useGet("/_resources", {});
  if (kinds.data) setKinds(kinds.data.resources);
  return (
    <Loaded query={kinds}>
      {() => (
        <div className="shell">
          <Sidebar />
          <header className="topbar">
            <span className="grow" />
            <Button variant="quiet" aria-label={`Switch to the ${other} theme`} onClick={() => setTheme(other)}>
              {theme === "dark" ? <Sun /> : <Moon />}
            </Button>
          </header>
          <main id="content" tabIndex={-1}>
            <Outlet />
          </main>
          <ScrollRestoration />
        </div>
      )}
    </Loaded>
  );
}
