import { useMutation } from "@tanstack/react-query";
import { CircleUser, LogIn, LogOut } from "lucide-react";
import { useState } from "react";
import { useLocation } from "react-router";
import { queryString } from "../api/client";
import { Button, Dialog, Facts, LinkButton, Notice } from "../ui";
import { hasUnsavedChanges, logOut } from "./logout";
import type { Session } from "./session";

export function UserMenu({ session: { user } }: { session: Session }) {
  const { pathname, search } = useLocation();
  const logout = useMutation({ mutationFn: logOut });
  const [isAsking, setAsking] = useState(false);
  const failure = logout.error && (
    <Notice tone="bad" title="You are still logged in">
      {logout.error.message}
    </Notice>
  );
  const login = `/login${queryString({ next: pathname + search })}`;
  if (!user) {
    return (
      <LinkButton to={login}>
        <LogIn />
        Log in
      </LinkButton>
    );
  }
  return (
    <>
      <Button variant="quiet" popoverTarget="user-menu" aria-label={`Account of ${user.name}`}>
        <CircleUser />
        <span className="user-name">{user.name}</span>
      </Button>
      <div id="user-menu" className="card user-menu" popover="auto">
        <div className="stack">
          <Facts
            items={[
              ["User", user.name],
              ["Groups", user.groups?.map((group) => <div key={group}>{group}</div>)],
            ]}
          />
          {!isAsking && failure}
          <div className="row">
            <Button
              onClick={() => (hasUnsavedChanges() ? setAsking(true) : logout.mutate())}
              disabled={logout.isPending}
            >
              <LogOut />
              Log out
            </Button>
            <LinkButton to={login} variant="quiet">
              Switch user
            </LinkButton>
          </div>
        </div>
      </div>
      {isAsking && (
        <Dialog
          title="Log out and discard your changes?"
          onClose={() => setAsking(false)}
          actions={
            <Button variant="danger" onClick={() => logout.mutate()} disabled={logout.isPending}>
              Discard and log out
            </Button>
          }
        >
          <p>This page has changes that you have not saved. A logout drops them in all tabs.</p>
          {failure}
        </Dialog>
      )}
    </>
  );
}
