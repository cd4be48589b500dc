import { useSyncExternalStore } from "react";

export type Theme = "light" | "dark";

const KEY = "ikada.theme";
const system = window.matchMedia("(prefers-color-scheme: dark)");
const listeners = new Set<() => void>();

/** A value that the browser keeps. A browser that blocks storage keeps nothing. */
export function remembered(key: string, value?: string): string | undefined {
  try {
    if (value !== undefined) localStorage.setItem(key, value);
    return localStorage.getItem(key) ?? undefined;
  } catch {
    return value;
  }
}

let chosen = remembered(KEY);
const current = (): Theme =>
  chosen === "dark" || (chosen !== "light" && system.matches) ? "dark" : "light";

function apply() {
  document.documentElement.dataset.theme = current();
  for (const listener of listeners) listener();
}

apply();
system.addEventListener("change", apply);

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

/** Choosing the system's theme follows the system again. */
function setTheme(theme: Theme) {
  chosen = remembered(KEY, system.matches === (theme === "dark") ? "system" : theme);
  apply();
}

export const useTheme = () => ({ theme: useSyncExternalStore(subscribe, current), setTheme });

/** The value of a design token, for a canvas. */
export const token = (name: string) =>
  getComputedStyle(document.documentElement).getPropertyValue(name).trim();
