import { Navigate, type RouteObject } from "react-router";
import { page } from "../lazy";
import "./inventory.css";

const to = (path: string) => <Navigate to={path} replace />;
const services = () => import("./services/ServicesPage");
const service = () => import("./services/ServicePages");
const workloads = () => import("./services/WorkloadPages");
const gateways = () => import("./gateways/GatewaysPage");
const zoneProxies = () => import("./zones/ZoneProxiesPage");
const zoneProxy = () => import("./zones/ZoneProxyPage");
const resources = () => import("./resources/ResourcePages");

const browser: RouteObject[] = [
  { path: "resources", lazy: page(() => import("./resources/KindsPage"), "KindsPage") },
  { path: "resources/:kind", lazy: page(resources, "ResourcesPage") },
  { path: "resources/:kind/:name/:tab?", lazy: page(resources, "ResourcePage") },
];

export const routes: RouteObject[] = [
  { path: "meshes", lazy: page(() => import("./meshes/MeshesPage"), "MeshesPage") },
  {
    path: "meshes/:mesh",
    children: [
      { index: true, element: to("overview") },
      { path: "overview/:tab?", lazy: page(() => import("./meshes/MeshPage"), "MeshPage") },
      { path: "services/:tab?", lazy: page(services, "ServicesPage") },
      { path: "services/mesh-services/:name/:tab?", lazy: page(service, "MeshServicePage") },
      {
        path: "services/mesh-multi-zone-services/:name/:tab?",
        lazy: page(service, "MultiZoneServicePage"),
      },
      {
        path: "services/mesh-external-services/:name/:tab?",
        lazy: page(service, "MeshExternalServicePage"),
      },
      { path: "services/internal/:name/:tab?", lazy: page(service, "TagServicePage") },
      { path: "services/external/:name/:tab?", lazy: page(service, "ExternalServicePage") },
      { path: "workloads", lazy: page(workloads, "WorkloadsPage") },
      { path: "workloads/:name/:tab?", lazy: page(workloads, "WorkloadPage") },
      { path: "data-planes", lazy: page(() => import("./proxies/ProxiesPage"), "ProxiesPage") },
      {
        path: "data-planes/:name/:tab?",
        lazy: page(() => import("./proxies/ProxyPage"), "ProxyPage"),
      },
      { path: "gateways/:tab?", lazy: page(gateways, "GatewaysPage") },
      {
        path: "gateways/builtin/:name/:tab?",
        lazy: page(() => import("./gateways/GatewayPage"), "GatewayPage"),
      },
      { path: "gateways/delegated/:name/:tab?", lazy: page(service, "DelegatedGatewayPage") },
      ...browser,
    ],
  },
  { path: "zones", lazy: page(() => import("./zones/ZonesPage"), "ZonesPage") },
  { path: "zones/:name/:tab?", lazy: page(() => import("./zones/ZonePage"), "ZonePage") },
  { path: "zone-proxies/:tab?", lazy: page(zoneProxies, "ZoneProxiesPage") },
  { path: "zone-proxies/ingresses/:name/:tab?", lazy: page(zoneProxy, "ZoneIngressPage") },
  { path: "zone-proxies/egresses/:name/:tab?", lazy: page(zoneProxy, "ZoneEgressPage") },
  { path: "hostname-generators", element: to("/resources/hostnamegenerators") },
  ...browser,
];
