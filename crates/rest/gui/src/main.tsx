import "./styles/tokens.css";
import "./styles/base.css";
import "./styles/components.css";
import "./styles/shell.css";
import { QueryClientProvider } from "@tanstack/react-query";
import { createRoot } from "react-dom/client";
import { createBrowserRouter } from "react-router";
import { RouterProvider } from "react-router/dom";
import { routes as adoption } from "./adoption/routes";
import { basePath } from "./config";
import { routes as incident } from "./incident/routes";
import { routes as inventory } from "./inventory/routes";
import { queryClient } from "./live/hooks";
import { routes as map } from "./map/routes";
import { routes as policies } from "./policies/routes";
import { followLogouts } from "./session/logout";
import { App } from "./shell/App";
import { Crashed, NotFound } from "./shell/Problems";
import { routes as system } from "./system/routes";
import { Loading } from "./ui";

const pages = [
  ...system,
  ...inventory,
  ...policies,
  ...map,
  ...incident,
  ...adoption,
  { path: "*", Component: NotFound },
];
const router = createBrowserRouter(
  [
    {
      Component: App,
      ErrorBoundary: Crashed,
      children: [{ ErrorBoundary: Crashed, HydrateFallback: Loading, children: pages }],
    },
  ],
  { basename: basePath || "/" },
);

followLogouts();
createRoot(document.getElementById("root") ?? document.body).render(
  <QueryClientProvider client={queryClient}>
    <RouterProvider router={router} />
  </QueryClientProvider>,
);
