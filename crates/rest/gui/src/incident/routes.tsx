import type { RouteObject } from "react-router";
import { page } from "../lazy";

export const routes: RouteObject[] = [
  { path: "events", lazy: page(() => import("./EventsPage"), "EventsPage") },
  { path: "meshes/:mesh/top", lazy: page(() => import("./TopPage"), "TopPage") },
];
