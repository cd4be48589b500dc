import { useMutation } from "@tanstack/react-query";
import { type FormEvent, useEffect, useState } from "react";
import { api, ok, queryString } from "../api/client";
import { apiUrl } from "../config";
import { sentence } from "../policies/summary";
import { Button, Command, MarkedText, Notice } from "../ui";
import { dropLogoutWarning, logoutWarning } from "./logout";
import { browserPath, restartAt, type Session } from "./session";
import { bareToken } from "./token";

async function logIn(token: string) {
  const { name } = await ok(
    api.POST("/auth/session", {
      params: { header: { "X-Requested-With": "ikada-gui" } },
      body: { token },
    }),
  );
  if ((await ok(api.GET("/who-am-i"))).name !== name) {
    throw new Error(
      `The token is valid, but the session cookie had no effect. Allow cookies, and open the GUI on the API's host, ${apiUrl}.`,
    );
  }
}

/** `next` is the page to show afterwards. */
export function Login({
  session: { methods, user, hasEnded },
  next,
}: {
  session: Session;
  next: string;
}) {
  const [token, setToken] = useState("");
  const [warning] = useState(logoutWarning);
  const login = useMutation({ mutationFn: logIn, onSuccess: () => restartAt(next) });
  useEffect(() => {
    document.title = "Log in · Ikada";
    dropLogoutWarning();
  }, []);
  const submit = (event: FormEvent) => {
    event.preventDefault();
    login.mutate(bareToken(token));
  };
  return (
    <main className="login">
      <form className="card stack" onSubmit={submit}>
        <div className="row brand">
          <img src="icon.svg" alt="" />
          <h1>Log in to Ikada</h1>
        </div>
        {warning && (
          <Notice tone="warn" title="Only this browser is logged out">
            <MarkedText text={warning} />
          </Notice>
        )}
        {hasEnded && (
          <Notice tone="warn">
            Your session has ended. Log in again to continue where you were.
          </Notice>
        )}
        {methods.loginUrl && (
          <>
            <a
              className="button primary"
              href={methods.loginUrl + queryString({ next: browserPath(next) })}
            >
              Log in with single sign-on
            </a>
            <div className="login-or muted">or</div>
          </>
        )}
        <label className="field">
          User token
          <input
            type="password"
            required
            autoComplete="off"
            value={token}
            onChange={({ target }) => setToken(target.value)}
          />
        </label>
        <div role="alert" hidden={!login.error}>
          {login.error && <Notice tone="bad">{sentence(login.error.message)}</Notice>}
        </div>
        <Button
          type="submit"
          variant={methods.loginUrl ? "plain" : "primary"}
          disabled={login.isPending}
        >
          Log in with the token
        </Button>
        <p className="muted">On a machine of the control plane, this creates a token:</p>
        <Command text="sudo ikadactl generate user-token --name NAME --group GROUP --valid-for 24h" />
        {(user || methods.anonymousAccess !== "none") && (
          <a href={browserPath(next)}>Continue {user ? `as ${user.name}` : "without a login"}</a>
        )}
      </form>
    </main>
  );
}
