import { SearchX } from "lucide-react";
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

/** A page threw, or its script is gone because the control plane was upgraded. */
export function Crashed() {
  const error = useRouteError();
  return (
    <Page title="This page cannot be shown">
      <Card>
        <Empty
          title="Reload the page"
          command={String(error)}
          action={<Button onClick={() => window.location.reload()}>Reload</Button>}
        >
          If the control plane was upgraded, that loads the new GUI. If the error stays, please
          report it.
        </Empty>
      </Card>
    </Page>
  );
}
