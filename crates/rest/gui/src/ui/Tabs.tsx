import { Link, NavLink, useSearchParams } from "react-router";
import { count } from "../format";

interface Tab {
  label: string;
  count?: number;
  hidden?: boolean;
}

const Text = (tab: Tab) => (
  <>
    {tab.label}
    {tab.count !== undefined && <span className="badge tone-neutral">{count(tab.count)}</span>}
  </>
);

/** Tabs that are routes. With `end`, a tab is not active on the paths below its own. */
export function Tabs({
  label,
  tabs,
}: {
  label: string;
  tabs: readonly (Tab & { to: string; end?: boolean })[];
}) {
  return (
    <nav className="tabs" aria-label={label}>
      {tabs
        .filter((tab) => !tab.hidden)
        .map((tab) => (
          <NavLink key={tab.to} to={tab.to} end={tab.end} preventScrollReset>
            <Text {...tab} />
          </NavLink>
        ))}
    </nav>
  );
}

interface ParamTabsProps {
  label: string;
  param: string;
  tabs: readonly (Tab & { value: string })[];
  /** The parameters that belong to one tab. */
  clears?: readonly string[];
}

/**
 * Tabs that set a query parameter, as in a drawer. The first is the default. Read the choice with
 * `useParam`.
 */
export function ParamTabs({ label, param, tabs, clears = [] }: ParamTabsProps) {
  const [params] = useSearchParams();
  const shown = tabs.filter((tab) => !tab.hidden);
  const current = params.get(param) ?? shown[0]?.value;
  return (
    <nav className="tabs" aria-label={label}>
      {shown.map((tab) => {
        const next = new URLSearchParams(params);
        next.set(param, tab.value);
        for (const name of clears) next.delete(name);
        return (
          <Link
            key={tab.value}
            to={{ search: next.toString() }}
            aria-current={tab.value === current ? "page" : undefined}
            replace
            preventScrollReset
          >
            <Text {...tab} />
          </Link>
        );
      })}
    </nav>
  );
}
