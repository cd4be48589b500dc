// What the control plane writes into the page.

interface Config {
  /** The API's URL. It may be relative to the GUI's. */
  apiUrl: string;
  /** The version of Kuma whose API the control plane serves. */
  version: string;
  /** Ikada's own version. */
  ikadaVersion?: string;
  mode: "zone" | "global";
  apiReadOnly: boolean;
  /** Items of the form `TITLE=URL`. */
  serviceLinks: string[];
}

// Unit tests have no page.
const page = typeof document === "undefined" ? undefined : document;
const defaults: Config = {
  apiUrl: "/",
  version: "",
  mode: "zone",
  apiReadOnly: false,
  serviceLinks: [],
};

export const config: Config = {
  ...defaults,
  ...JSON.parse(page?.getElementById("config")?.textContent ?? "{}"),
};

const base = new URL(page?.baseURI ?? "http://localhost/gui/");
// A relative <base> must not move when the router changes the address.
page?.querySelector("base")?.setAttribute("href", base.href);

/** The GUI's path as the browser sees it, without a `/` at its end. */
export const basePath = base.pathname.replace(/\/$/, "");
/** The API's URL, without a `/` at its end. */
export const apiUrl = new URL(config.apiUrl, base).href.replace(/\/+$/, "");

/**
 * A library that adds a style element needs this. For CodeMirror, use
 * `EditorView.cspNonce.of(cspNonce)`.
 */
export const cspNonce =
  page?.querySelector<HTMLMetaElement>('meta[name="csp-nonce"]')?.content ?? "";
