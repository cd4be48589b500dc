import type { RouteObject } from "react-router";
import { page } from "../lazy";

export const routes: RouteObject[] = [
  { path: "meshes/:mesh/adoption", lazy: page(() => import("./AdoptionPage"), "AdoptionPage") },
];
