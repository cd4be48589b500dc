import { Link } from "react-router";
import { allKinds, type Kind } from "../../api/kinds";
import { count } from "../../format";
import { meshLink } from "../../links";
import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { Card, Forbidden, Page } from "../../ui";
import { usePathParam } from "../../url";
import { useMeshInsight } from "../common/counts";

export const browserLink = (mesh: string | undefined, ...parts: string[]) =>
  mesh
    ? meshLink(mesh, "resources", ...parts)
    : ["/resources", ...parts.map(encodeURIComponent)].join("/");

/** A kind belongs to the first category that takes it. */
const CATEGORIES: [string, (kind: Kind) => boolean][] = [
  ["Insights", ({ name }) => name.endsWith("Insight")],
  ["Services", ({ name }) => /Service$|^HostnameGenerator$/.test(name)],
  [
    "Proxies and gateways",
    ({ name }) => /^(Dataplane|Workload|MeshGateway|Zone.+|MeshZoneAddress)$/.test(name),
  ],
  ["Policies", ({ policy }) => policy?.isTargetRef === true],
  ["Legacy policies", ({ policy }) => Boolean(policy)],
  ["Identity and access", ({ name }) => /Secret$|^MeshIdentity$|^MeshTrust$|^Access/.test(name)],
  ["Meshes and zones", ({ name }) => name === "Mesh" || name === "Zone"],
  ["Other", () => true],
];
const ORDER = [
  "Meshes and zones",
  "Services",
  "Proxies and gateways",
  "Identity and access",
  "Other",
  "Insights",
  "Policies",
  "Legacy policies",
];

/** The kinds of a mesh, or the global kinds, with the number of their resources. */
export function KindsPage() {
  const mesh = usePathParam("mesh");
  const can = useCan(mesh || undefined);
  const ofMesh = useMeshInsight(mesh).data;
  const global = useGet(
    "/global-insights",
    {},
    { watch: ["*"], enabled: !mesh && can.action("INSPECT") },
  ).data;
  const kinds = allKinds().filter(
    ({ scope, name, path }) =>
      path && scope === (mesh ? "Mesh" : "Global") && can.type("read", name),
  );
  const total = ({ name }: Kind) =>
    mesh && ofMesh && !name.endsWith("Insight")
      ? (ofMesh.resources?.[name]?.total ?? 0)
      : global?.resources[name]?.total;
  const members = (category: string) =>
    kinds.filter((kind) => CATEGORIES.find(([, takes]) => takes(kind))?.[0] === category);
  return (
    <Page
      title={mesh ? "Resources" : "Global resources"}
      description={
        mesh ? "Every kind of resource in this mesh." : "The kinds that belong to no mesh."
      }
    >
      {can.ready && !kinds.length && <Forbidden />}
      <div className="inv-kinds">
        {ORDER.filter((category) => members(category).length).map((category) => (
          <Card key={category} flush title={category}>
            {members(category).map((kind) => {
              const number = total(kind);
              return (
                <Link
                  key={kind.name}
                  to={browserLink(mesh, kind.path)}
                  className={number === 0 ? "inv-kind muted" : "inv-kind"}
                >
                  <span className="grow">{kind.name}</span>
                  {number !== undefined && count(number)}
                </Link>
              );
            })}
          </Card>
        ))}
      </div>
    </Page>
  );
}
