import react from "@vitejs/plugin-react";
import { defineConfig } from "vitest/config";
import { compress } from "./build/compress.ts";
import { preview } from "./build/preview.ts";

export default defineConfig({
  // The control plane sets <base>, so the same files work under any path.
  base: "./",
  plugins: [react(), compress(), preview()],
  build: {
    outDir: "dist/site",
    // The Content-Security-Policy allows no data: URLs for fonts.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    chunkSizeWarningLimit: 700,
  },
  test: { include: ["src/**/*.test.ts"], pool: "threads" },
});
