// `npm run preview` serves the last build under /gui/ as the control plane would, and passes all
// other paths to a running one.

import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import type { Plugin } from "vite";

export function preview(): Plugin {
  const api = process.env.IKADA_API ?? "http://127.0.0.1:5681";
  const token = process.env.IKADA_TOKEN;
  const headers: Record<string, string> = token ? { authorization: `Bearer ${token}` } : {};

  /**
   * What the control plane would put into its page. It may have been built without one, so this
   * asks the API.
   */
  async function settings(): Promise<string> {
    const read = async (path: string) => (await fetch(api + path, { headers })).json();
    const [{ version }, { mode, apiServer }] = await Promise.all([read("/"), read("/config")]);
    const own = { apiReadOnly: apiServer?.readOnly, serviceLinks: apiServer?.gui?.serviceLinks };
    return JSON.stringify({
      apiUrl: "/",
      version,
      ikadaVersion: "preview",
      mode,
      ...own,
    }).replaceAll("<", "\\u003c");
  }

  return {
    name: "ikada-preview",
    config: () => ({
      preview: {
        host: "127.0.0.1",
        proxy: { "^/(?!assets/|icon\\.svg)": { target: api, headers } },
      },
    }),
    configurePreviewServer({ middlewares, config }) {
      middlewares.use((request, response, next) => {
        const url = request.url ?? "";
        if (!url.startsWith("/gui/")) return next();
        if (url.startsWith("/gui/assets/") || url === "/gui/icon.svg") {
          request.url = url.slice("/gui".length);
          return next();
        }
        settings().then((json) => {
          const nonce = randomBytes(16).toString("hex");
          const fill = (file: string) =>
            readFileSync(join(config.root, file), "utf8").replaceAll("{{nonce}}", nonce);
          response.setHeader(
            "content-security-policy",
            fill("content-security-policy.txt").replace("{{api}}", "").trim(),
          );
          response.setHeader("content-type", "text/html; charset=utf-8");
          response.end(
            fill(join(config.build.outDir, "index.html"))
              .replace("{{base}}", "/gui")
              .replace('"{{config}}"', () => json),
          );
        }, next);
      });
    },
  };
}
