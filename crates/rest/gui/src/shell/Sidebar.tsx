import {
  Activity,
  Box,
  Boxes,
  DoorOpen,
  Files,
  Gauge,
  Globe,
  History,
  KeyRound,
  Layers,
  LayoutDashboard,
  ListChecks,
  type LucideIcon,
  Network,
  Route,
  ScrollText,
  Server,
  Settings,
  ShieldCheck,
  Waypoints,
  Workflow,
} from "lucide-react";
import { useEffect } from "react";
import { Link, NavLink, useLocation, useNavigate, useParams } from "react-router";
import { allKinds } from "../api/kinds";
import { config } from "../config";
import { maySeeRates } from "../incident/useTop";
import { meshLink } from "../links";
import { useGet } from "../live/hooks";
import { type Can, useCan } from "../session/permissions";
import { remembered } from "./theme";

export interface Destination {
  label: string;
  to: string;
  icon: LucideIcon;
}

const permitted = (rows: [string, string, LucideIcon, boolean][]): Destination[] =>
  rows.filter(([, , , isShown]) => isShown).map(([label, to, icon]) => ({ label, to, icon }));

const reads = (can: Can, ...types: string[]) => types.some((type) => can.type("read", type));

/** The pages that the user may open, and the mesh in which the user is or last was. */
export function useDestinations() {
  const { mesh: inUrl } = useParams();
  const can = useCan();
  const { data } = useGet(
    "/meshes",
    { query: { size: 1000 } },
    { watch: ["Mesh"], enabled: reads(can, "Mesh") },
  );
  const meshes = data?.items.map(({ name }) => name ?? "") ?? [];
  const mesh =
    inUrl ??
    [remembered("ikada.mesh"), "default", meshes[0]].find((name) => name && meshes.includes(name));
  useEffect(() => void remembered("ikada.mesh", inUrl), [inUrl]);
  const here = useCan(mesh);
  const policies = allKinds().flatMap((kind) => (kind.policy ? [kind.name] : []));
  const at = (section: string) => meshLink(mesh ?? "", section);
  return {
    mesh,
    meshes: mesh && !meshes.includes(mesh) ? [mesh, ...meshes] : meshes,
    top: permitted([
      ["Overview", "/", Gauge, true],
      ["Meshes", "/meshes", Layers, reads(can, "Mesh")],
      ["History", "/history", History, can.readable !== ""],
      ["Events", "/events", ScrollText, can.readable !== ""],
    ]),
    inMesh: permitted([
      ["Mesh status", at("overview"), LayoutDashboard, reads(here, "Mesh")],
      ["Service map", at("map"), Waypoints, here.action("INSPECT")],
      ["Live traffic", at("top"), Activity, maySeeRates(here)],
      [
        "Services",
        at("services"),
        Workflow,
        reads(here, "MeshService", "ServiceInsight", "MeshExternalService"),
      ],
      ["Workloads", at("workloads"), Boxes, reads(here, "Workload")],
      ["Proxies", at("data-planes"), Box, reads(here, "Dataplane")],
      ["Gateways", at("gateways"), DoorOpen, reads(here, "MeshGateway")],
      ["Policies", at("policies"), ShieldCheck, reads(here, ...policies)],
      ["Adoption", at("adoption"), ListChecks, maySeeRates(here)],
      [
        "Permissions",
        at("permissions"),
        KeyRound,
        maySeeRates(here) && reads(here, "MeshTrafficPermission"),
      ],
      ["Resources", at("resources"), Files, true],
    ]).filter(() => mesh),
    system: permitted([
      ["Zones", "/zones", Globe, config.mode === "global" && reads(can, "Zone")],
      ["Zone proxies", "/zone-proxies", Route, reads(can, "ZoneIngress", "ZoneEgress")],
      ["Global resources", "/resources", Network, true],
      ["Cluster", "/cluster", Server, can.action("ADMINISTER_CLUSTER")],
      ["Configuration", "/configuration", Settings, can.action("VIEW_CONTROL_PLANE_METADATA")],
    ]),
  };
}

const Links = ({ items }: { items: Destination[] }) =>
  items.map(({ label, to, icon: Icon }) => (
    <NavLink key={to} to={to} end={to === "/" || to === "/meshes"}>
      <Icon />
      {label}
    </NavLink>
  ));

export function Sidebar() {
  const { mesh, meshes, top, inMesh, system } = useDestinations();
  const navigate = useNavigate();
  const [, first, , section = ""] = useLocation().pathname.split("/");
  // The editor and a revision have no page of that kind in another mesh.
  const sameSection =
    first === "meshes" && inMesh.some(({ to }) => to.endsWith(`/${section}`))
      ? section
      : "overview";
  return (
    <nav className="sidebar" id="navigation" aria-label="Main">
      <Link to="/" className="brand">
        <img src="icon.svg" alt="" />
        Ikada
        <span className="badge tone-neutral">{config.mode === "global" ? "Global" : "Zone"}</span>
      </Link>
      <Links items={top} />
      {mesh && (
        <label className="sidebar-group">
          Mesh
          <select
            value={mesh}
            onChange={({ target }) => navigate(meshLink(target.value, sameSection))}
          >
            {meshes.map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        </label>
      )}
      <Links items={inMesh} />
      <div className="sidebar-group">Control plane</div>
      <Links items={system} />
      {config.ikadaVersion && <div className="sidebar-version">Version {config.ikadaVersion}</div>}
    </nav>
  );
}
