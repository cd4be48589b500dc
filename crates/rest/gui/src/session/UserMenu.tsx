import { useMutation } from "@tanstack/react-query";
import { CircleUser, LogIn, LogOut } from "lucide-react";
import { useLocation } from "react-router";
import { queryString } from "../api/client";
import { Button, Facts, LinkButton, Notice } from "../ui";
import { logOut, type Session } from "./session";

export function UserMenu({ session: { user } }: { session: Session }) {
  const { pathname, search } = useLocation();
  const logout = useMutation({ mutationFn: logOut });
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
          {logout.error && <Notice tone="bad">{logout.error.message}</Notice>}
          <div className="row">
            <Button onClick={() => logout.mutate()} disabled={logout.isPending}>
              <LogOut />
              Log out
            </Button>
            <LinkButton to={login} variant="quiet">
              Switch user
            </LinkButton>
          </div>
        </div>
      </div>
    </>
  );
}
