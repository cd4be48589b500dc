import type { ComponentType } from "react";

/**
 * Loads a page with its route: `{ path: "cluster", lazy: page(() => import("./ClusterPage"),
 * "ClusterPage") }`.
 */
export const page =
  <Name extends string>(load: () => Promise<Record<NoInfer<Name>, ComponentType>>, name: Name) =>
  async () => ({ Component: (await load())[name] as ComponentType });
