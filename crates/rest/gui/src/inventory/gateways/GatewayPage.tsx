import { Link } from "react-router";
import type { Schemas } from "../../api/client";
import { plural } from "../../format";
import { useGet } from "../../live/hooks";
import { Badge, type Column, Empty, Labels, Loaded, Notice } from "../../ui";
import { toYaml } from "../../ui/YamlView";
import { useParam } from "../../url";
import { Backends } from "../common/Backends";
import { DetailPage, useRouteResource, yamlTab } from "../common/DetailPage";
import { describeRequest, isObject } from "../common/describe";
import { LocalTable } from "../common/LocalTable";
import { NamedLink, None, SERVICE } from "../common/names";
import { ProxyList } from "../proxies/ProxyList";

type Route = Schemas["GatewayRoute"];
type Listener = Schemas["RoutedListener"];

const listenerId = ({ hostname, port }: Listener) => `${hostname}:${port}`;
const routeText = (route: Route) =>
  `${describeRequest(route.match)} ${JSON.stringify(route)}`.toLowerCase();

/** A filter has its type, and its settings in a field of the same name. */
function Filter({ filter }: { filter: unknown }) {
  const { type, ...settings } = isObject(filter) ? filter : {};
  return (
    <details>
      <summary>{String(type)}</summary>
      <pre className="inv-value">{toYaml(Object.values(settings).find(Boolean)).trimEnd()}</pre>
    </details>
  );
}

function Routes({ listener }: { listener: Listener }) {
  const { routes, protocol } = listener;
  const columns: Column<Route>[] = [
    { header: "Host", cell: ({ hostname }) => <code>{hostname}</code> },
    {
      header: "Match",
      cell: ({ match }) =>
        protocol.startsWith("HTTP") ? describeRequest(match) : "any connection",
    },
    {
      header: "Filters",
      cell: ({ filters }) =>
        filters.length ? (
          filters.map((filter, index) => <Filter key={index} filter={filter} />)
        ) : (
          <None />
        ),
      hidden: routes.every(({ filters }) => !filters.length),
    },
    {
      header: "Backends",
      cell: ({ backends }) => (backends.length ? <Backends references={backends} /> : <None />),
    },
    {
      header: "Route",
      cell: ({ source }) => (
        <>
          <NamedLink to={source} /> <span className="muted">{source.type}</span>
        </>
      ),
    },
  ];
  return (
    <LocalTable
      title={`Routes of ${listenerId(listener)}`}
      description={<Labels labels={listener.tags} />}
      label="Routes"
      rows={routes}
      columns={columns}
      searchText={routeText}
      searchLabel="Filter by host, path or backend"
      empty={
        <Empty title="This listener has no routes">
          Create a {protocol.startsWith("HTTP") ? "MeshHTTPRoute" : "MeshTCPRoute"} that targets
          this MeshGateway.
        </Empty>
      }
    />
  );
}

function Listeners({ mesh, name }: { mesh: string; name: string }) {
  const query = useGet(
    "/meshes/{mesh}/meshgateways/{name}/_routes",
    { path: { mesh, name } },
    { watch: ["policies", "MeshGateway", "MeshGatewayRoute"], mesh },
  );
  const [shown] = useParam("listener");
  return (
    <Loaded query={query}>
      {({ listeners, warnings }) => {
        const selected =
          listeners.find((listener) => listenerId(listener) === shown) ?? listeners[0];
        return (
          <>
            {warnings.map((warning) => (
              <Notice key={warning} tone="warn">
                {warning}
              </Notice>
            ))}
            <div className="inv-split">
              <nav className="card inv-choices" aria-label="Listeners">
                {listeners.map((listener) => (
                  <Link
                    key={listenerId(listener)}
                    to={`?listener=${encodeURIComponent(listenerId(listener))}`}
                    aria-current={listener === selected ? "true" : undefined}
                    replace
                  >
                    {listenerId(listener)}
                    <div className="muted">
                      {listener.protocol}
                      {listener.crossMesh && ", cross-mesh"} ·{" "}
                      {plural(listener.routes.length, "route")}
                    </div>
                  </Link>
                ))}
              </nav>
              {selected && <Routes listener={selected} />}
            </div>
          </>
        );
      }}
    </Loaded>
  );
}

export function GatewayPage() {
  const resource = useRouteResource("MeshGateway");
  const { mesh = "", name } = resource;
  const query = useGet(
    "/meshes/{mesh}/meshgateways/{name}",
    { path: { mesh, name } },
    { watch: ["MeshGateway"], mesh },
  );
  return (
    <DetailPage resource={resource} query={query} list="Gateways">
      {(gateway) => {
        const empty = (
          <Empty title="No proxy serves this gateway">
            Start a proxy whose Dataplane is a builtin gateway with the tag {SERVICE}:{" "}
            {gateway.selectors?.[0]?.match?.[SERVICE]}.
          </Empty>
        );
        return {
          badges: <Badge>Builtin gateway</Badge>,
          tabs: [
            {
              path: "",
              label: "Listeners and routes",
              content: <Listeners mesh={mesh} name={name} />,
            },
            {
              path: "dataplanes",
              label: "Proxies",
              content: (
                <ProxyList mesh={mesh} query={{ meshGateway: gateway.name }} empty={empty} />
              ),
            },
            yamlTab(resource),
          ],
        };
      }}
    </DetailPage>
  );
}
