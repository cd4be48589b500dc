import type { RouteObject } from "react-router";
import { page } from "../lazy";

export const routes: RouteObject[] = [
  { index: true, lazy: page(() => import("./OverviewPage"), "OverviewPage") },
  { path: "cluster", lazy: page(() => import("./ClusterPage"), "ClusterPage") },
  { path: "configuration", lazy: page(() => import("./ConfigurationPage"), "ConfigurationPage") },
];
