// What the control plane writes into the page.

interface Config {
  /** The API's URL or path. */
  apiUrl: string;
  /** The GUI's path, as the browser sees it. */
  baseGuiPath: string;
  /** The version of Kuma whose API the control plane serves. */
  version: string;
  /** Ikada's own version. */
  ikadaVersion?: string;
  mode: "zone" | "global";
  apiReadOnly: boolean;
}

// Unit tests have no page.
const page = typeof document === "undefined" ? undefined : document;
const defaults: Config = { apiUrl: "/", baseGuiPath: "/gui", version: "", mode: "zone", apiReadOnly: false };

export const config: Config = { ...defaults, ...JSON.parse(page?.getElementById("config")?.textContent ?? "{}") };

/** A library that adds a style element needs this. For CodeMirror, use `EditorView.cspNonce.of(cspNonce)`. */
export const cspNonce = page?.querySelector<HTMLMetaElement>('meta[name="csp-nonce"]')?.content ?? "";
