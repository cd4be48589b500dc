import type { RouteObject } from "react-router";
import { page } from "../lazy";

const editor = page(() => import("./editor/EditorPage"), "EditorPage");
const revision = page(() => import("./RevisionPage"), "RevisionPage");

export const routes: RouteObject[] = [
  {
    path: "meshes/:mesh/policies/:kindPath?",
    lazy: page(() => import("./PoliciesPage"), "PoliciesPage"),
  },
  {
    path: "meshes/:mesh/policies/:kindPath/:name/:tab?",
    lazy: page(() => import("./PolicyPage"), "PolicyPage"),
  },
  { path: "meshes/:mesh/new", lazy: page(() => import("./NewPolicyPage"), "NewPolicyPage") },
  { path: "meshes/:mesh/forms/:task", lazy: page(() => import("./forms/FormPage"), "FormPage") },
  {
    path: "meshes/:mesh/permissions",
    lazy: page(() => import("./permissions/PermissionsPage"), "PermissionsPage"),
  },
  { path: "history", lazy: page(() => import("./HistoryPage"), "HistoryPage") },
  ...["", "meshes/:mesh/"].flatMap((prefix) => [
    { path: `${prefix}new/:kindPath`, lazy: editor },
    { path: `${prefix}edit/:kindPath/:name`, lazy: editor },
    { path: `${prefix}history/:revision`, lazy: revision },
  ]),
];
