import type { ComponentProps, ReactNode } from "react";
import { Navigate, useLocation, useParams } from "react-router";
import { Page, Tabs } from "../../ui";

export interface PageTab {
  /** The last segment of its URL. A first tab with an empty one is at the page's own URL. */
  path: string;
  label: string;
  count?: number;
  /** It is not offered, but its URL still works. */
  hidden?: boolean;
  /** The buttons of the page while this tab is open, if the page has none of its own. */
  actions?: ReactNode;
  content: ReactNode;
}

interface Props extends Omit<ComponentProps<typeof Page>, "children"> {
  /** The URL of the page without a tab. */
  base: string;
  tabs: readonly PageTab[];
  /** Warnings, which are shown on every tab. */
  notices?: ReactNode;
}

/**
 * A page whose route ends in `:tab?`. Any other value of that, such as Kuma's `overview`, leads to
 * the first tab.
 */
export function TabbedPage({ base, tabs, notices, ...page }: Props) {
  const { tab = "" } = useParams();
  const { search } = useLocation();
  const link = (path = "") => (path ? `${base}/${path}` : base);
  const current = tabs.find(({ path }) => path === tab);
  if (!current)
    return (
      <Navigate to={link((tabs.find(({ hidden }) => !hidden) ?? tabs[0])?.path) + search} replace />
    );
  const links = tabs.map((one) => ({
    label: one.label,
    count: one.count,
    hidden: one.hidden && one !== current,
    to: link(one.path),
    end: true,
  }));
  return (
    <Page actions={current.actions} {...page}>
      {notices}
      {tabs.length > 1 && <Tabs label={`Parts of ${page.title}`} tabs={links} />}
      <div className="stack" key={`${base}/${tab}`}>
        {current.content}
      </div>
    </Page>
  );
}
