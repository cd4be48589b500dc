// A logout ends the session on the server. Then every tab of this browser drops what it shows and
// what it has kept of the user, such as drafts.

import { useEffect, useSyncExternalStore } from "react";
import { api, ok } from "../api/client";
import { apiUrl, basePath } from "../config";

/**
 * `localStorage` has the time of the last logout, and `sessionStorage` that of the last one that
 * this tab has followed. So a tab also follows if it showed another site at that time.
 */
const KEY = `ikada-logout ${apiUrl}`;

/** What the logout could not end is kept in `sessionStorage`, for the login page of its tab. */
const WARNING_KEY = `${KEY} warning`;

/** A browser may deny all storage. Other tabs then learn of a logout from the server. */
function withStorage<T>(use: () => T): T | undefined {
  try {
    return use();
  } catch {
    return undefined;
  }
}

const hasMissedLogout = () =>
  withStorage(() => localStorage.getItem(KEY) !== sessionStorage.getItem(KEY)) ?? false;

function clearTab() {
  withStorage(() => {
    sessionStorage.clear();
    const last = localStorage.getItem(KEY);
    if (last) sessionStorage.setItem(KEY, last);
  });
}

let hasLoggedOut = false;
let warning = "";
const listeners = new Set<() => void>();

function leavePages() {
  hasLoggedOut = true;
  for (const listener of listeners) listener();
}

/** Call it once, before any page reads its draft. */
export function followLogouts() {
  if (hasMissedLogout()) clearTab();
  const check = ({ key, newValue }: StorageEvent) => key === KEY && newValue && leavePages();
  window.addEventListener("storage", check);
  // The browser's Back button may bring back a page as it was.
  window.addEventListener("pageshow", ({ persisted }) => {
    if (persisted && (hasLoggedOut || hasMissedLogout())) window.location.reload();
  });
}

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

/**
 * Whether the user has logged out. The caller must then render no page, so that none saves its
 * draft again or asks to stay.
 */
export function useLogout(): boolean {
  const isOver = useSyncExternalStore(subscribe, () => hasLoggedOut);
  useEffect(() => {
    if (!isOver) return;
    clearTab();
    if (warning) withStorage(() => sessionStorage.setItem(WARNING_KEY, warning));
    window.location.replace(`${basePath}/login`);
  }, [isOver]);
  return isOver;
}

/** Whether a page would ask before this tab is closed. */
export const hasUnsavedChanges = () =>
  !window.dispatchEvent(new Event("beforeunload", { cancelable: true }));

export const logoutWarning = () => withStorage(() => sessionStorage.getItem(WARNING_KEY));

export const dropLogoutWarning = () => withStorage(() => sessionStorage.removeItem(WARNING_KEY));

export async function logOut() {
  warning = (await ok(api.DELETE("/auth/session"))).warning ?? "";
  withStorage(() => localStorage.setItem(KEY, String(Date.now())));
  leavePages();
}
