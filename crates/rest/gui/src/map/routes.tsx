import type { RouteObject } from "react-router";
import { page } from "../lazy";

export const routes: RouteObject[] = [
  { path: "meshes/:mesh/map", lazy: page(() => import("./MapPage"), "MapPage") },
];
