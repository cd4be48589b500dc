import react from "@vitejs/plugin-react";
import { defineConfig } from "vitest/config";
import { preview } from "./build/preview.ts";

export default defineConfig({
  // The control plane sets <base>, so the same files work under any path.
  base: "./",
  plugins: [react(), preview()],
  build: {
    // The Content-Security-Policy allows no data: URLs for fonts.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    chunkSizeWarningLimit: 700,
  },
  test: { include: ["src/**/*.test.ts"] },
});
