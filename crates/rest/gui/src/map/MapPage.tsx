import { CircleCheck, MessageCircleQuestion, SearchX, Waypoints, X } from "lucide-react";
import { useCallback, useMemo } from "react";
import { useSearchParams } from "react-router";
import { Button, Empty, LinkButton, Loaded, Page, SearchBox, Segmented, SelectFilter } from "../ui";
import { useParam, usePathParam, useSetParams } from "../url";
import { CoverageNotice, CoverageStatus } from "./Coverage";
import { MapCanvas } from "./MapCanvas";
import { CallsTable, ORDERS, ServicesTable } from "./MapTables";
import { callId, type Index } from "./model";
import { topScope, useChoice } from "./ranking";
import { SelectionPanel } from "./SelectionPanel";
import { type Card, sceneOf } from "./scene";
import { type Filters, MAX_CARDS, scopeOf, sortKey } from "./scope";
import { NOTHING, type Selection, useSelectionLink } from "./selection";
import { useServiceMap } from "./useServiceMap";
import "./map.css";

const VIEWS = [
  ["map", "Map"],
  ["calls", "Calls"],
  ["services", "Services"],
] as const;
const SHOWN = [
  ["seen", "Calls that were made"],
  ["declared", "Declared calls too"],
  ["problems", "Only problems"],
] as const;
const FIGURES = [
  ["rate", "Rate"],
  ["errors", "Errors"],
  ["latency", "Latency"],
] as const;
const LARGE = [
  ["top", "Top calls"],
  ["groups", "Groups"],
] as const;
const DEPTHS = [
  ["1", "1 hop"],
  ["2", "2 hops"],
  ["3", "3 hops"],
] as const;

const NO_FOCUS = { focus: "", focusZone: "", depth: "", page: "" };
const NO_GROUP = { first: "", last: "", zone: "", page: "" };

function filtersOf(params: URLSearchParams): Filters {
  const text = (name: string) => params.get(name) ?? "";
  return {
    search: text("q"),
    zone: text("zone"),
    problems: text("show") === "problems",
    focus: text("focus")
      ? {
          name: text("focus"),
          zone: text("focusZone"),
          depth: Math.min(3, Math.max(1, Number(text("depth")) || 1)),
        }
      : undefined,
    range: text("first") ? [text("first"), text("last")] : undefined,
  };
}

function Toolbar({
  index,
  filters: { focus, range, zone },
  view,
  hasTop,
}: {
  index: Index;
  filters: Filters;
  view: string;
  hasTop: boolean;
}) {
  const setParams = useSetParams();
  const zones = [...new Set([zone, ...index.map.nodes.map((node) => node.zone)])]
    .filter(Boolean)
    .sort();
  const chip = (text: string, cleared: Record<string, string>) => (
    <Button
      className="button map-chip"
      aria-label={`${text}: remove this filter`}
      onClick={() => setParams(cleared)}
    >
      <span>{text}</span>
      <X />
    </Button>
  );
  const focused =
    focus &&
    (index.map.nodes.find((node) => node.resource?.name === focus.name)?.name ?? focus.name);
  return (
    <div className="row map-toolbar">
      <Segmented label="View" param="view" options={VIEWS} />
      <SearchBox label="Find services" />
      {zones.length > 1 && !range && (
        <SelectFilter
          label="Zone"
          param="zone"
          options={[["", "All zones"], ...zones.map((name) => [name, name] as const)]}
        />
      )}
      <SelectFilter label="Calls to show" param="show" options={SHOWN} />
      {focus && chip(`Around ${focused}`, NO_FOCUS)}
      {focus && <SelectFilter label="Distance" param="depth" options={DEPTHS} />}
      {range && chip(`${range[0]} … ${range[1]}`, NO_GROUP)}
      <span className="grow" />
      {view === "map" && hasTop && (
        <Segmented label="What a large map draws" param="large" options={LARGE} />
      )}
      {view === "map" ? (
        <Segmented label="Figure on the lines" param="figure" options={FIGURES} />
      ) : (
        <SelectFilter label="Order" param="sort" options={ORDERS} />
      )}
    </div>
  );
}

function NoServices({ index, filters }: { index: Index; filters: Filters }) {
  const setParams = useSetParams();
  if (!index.map.nodes.length) {
    return (
      <Empty
        title="This mesh has no services yet"
        icon={<Waypoints />}
        command="ikadactl enroll --help"
      >
        Start a proxy beside an application. Its service appears here, and so do its calls.
      </Empty>
    );
  }
  const showAll = (
    <Button onClick={() => setParams({ ...NO_FOCUS, ...NO_GROUP, q: "", show: "" })}>
      Show all services
    </Button>
  );
  return filters.problems ? (
    <Empty title="No problems" icon={<CircleCheck />} action={showAll}>
      Within these filters, no call is denied or failing, and no proxy is offline.
    </Empty>
  ) : (
    <Empty title="No service matches" icon={<SearchX />} action={showAll} />
  );
}

function MapView({ mesh, index }: { mesh: string; index: Index }) {
  const [params] = useSearchParams();
  const setParams = useSetParams();
  const filters = useMemo(() => filtersOf(params), [params]);
  const scope = useMemo(() => scopeOf(index, filters), [index, filters]);
  const top = useChoice(
    useCallback(
      (drawn: ReadonlySet<string>) => {
        const value = scope.services.length > MAX_CARDS ? topScope(scope, drawn) : undefined;
        return { value, ids: value?.calls.map(callId) ?? [] };
      },
      [scope],
    ),
  );
  const drawn = (params.get("large") !== "groups" && top) || scope;
  const scene = useMemo(() => sceneOf(index, drawn, scope), [index, drawn, scope]);
  const view = VIEWS.find(([name]) => name === params.get("view"))?.[0] ?? "map";
  const [from, to] = [params.get("from"), params.get("to")];
  const selected = from && to ? callId({ from, to }) : (params.get("node") ?? undefined);
  const select = useCallback(
    (selection: Selection) => setParams({ ...NOTHING, ...selection }),
    [setParams],
  );
  const close = useCallback(() => select({}), [select]);
  const onCard = ({ id, zone, services, isGroup }: Card) => {
    const [first, last] = [services[0], services.at(-1)].map(
      (service) => service && sortKey(service),
    );
    setParams({ ...NOTHING, ...(isGroup ? { zone, first, last } : { node: id }) });
  };
  const tables = { index, scope, selected, onSelect: select };
  return (
    <>
      <Toolbar index={index} filters={filters} view={view} hasTop={!!top} />
      <CoverageNotice map={index.map} />
      <div className="map-body grow">
        <div className="card map-main">
          {!scope.services.length ? (
            <NoServices index={index} filters={filters} />
          ) : view === "calls" ? (
            <CallsTable {...tables} />
          ) : view === "services" ? (
            <ServicesTable {...tables} />
          ) : (
            <MapCanvas
              key={JSON.stringify([filters, drawn === scope])}
              {...{ index, scene, selected, onCard }}
              figure={params.get("figure") ?? "rate"}
              onZoneProxies={(node) => select({ node })}
              onLine={({ from, to }) => select({ from, to })}
              onBackground={() => selected && close()}
            />
          )}
        </div>
        <SelectionPanel mesh={mesh} index={index} scene={scene} onClose={close} />
      </div>
    </>
  );
}

export function MapPage() {
  const mesh = usePathParam("mesh");
  return <MeshMap key={mesh} mesh={mesh} />;
}

function MeshMap({ mesh }: { mesh: string }) {
  const [shown] = useParam("show");
  const link = useSelectionLink();
  const { result, index } = useServiceMap(mesh, { declared: shown === "declared" || undefined });
  const explain = (
    <LinkButton to={link({ panel: "why" })}>
      <MessageCircleQuestion />
      Explain a call
    </LinkButton>
  );
  return (
    <Page
      title="Service map"
      fill
      badges={index && <CoverageStatus map={index.map} isStale={result.isError} />}
      actions={index && explain}
    >
      <Loaded query={result}>{() => index && <MapView mesh={mesh} index={index} />}</Loaded>
    </Page>
  );
}
