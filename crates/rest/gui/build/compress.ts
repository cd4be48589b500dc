// Writes a gzip file beside each script and style, which ikada-cp embeds in its place. Unlike zlib,
// fflate gives the same bytes on every machine.

import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { gzipSync } from "fflate";
import type { Plugin } from "vite";

export const compress = (): Plugin => ({
  name: "ikada-compress",
  writeBundle({ dir = "" }, bundle) {
    for (const name of Object.keys(bundle).filter((name) => /\.(js|css)$/.test(name))) {
      writeFileSync(
        join(dir, `${name}.gz`),
        gzipSync(readFileSync(join(dir, name)), { level: 9, mtime: 0 }),
      );
    }
  },
});
