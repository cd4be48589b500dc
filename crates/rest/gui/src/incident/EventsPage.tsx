// The timeline of `ikadactl events`.

import { ScrollText } from "lucide-react";
import { Link, useSearchParams } from "react-router";
import type { Schemas } from "../api/client";
import { config } from "../config";
import { count } from "../format";
import { None } from "../inventory/common/names";
import { useGet } from "../live/hooks";
import { sentence } from "../policies/summary";
import { useCan } from "../session/permissions";
import { useDestinations } from "../shell/Sidebar";
import { useZones } from "../system/reads";
import {
  Badge,
  Button,
  Card,
  type Column,
  Empty,
  Forbidden,
  LinkButton,
  Loaded,
  Loading,
  Notice,
  Page,
  SearchBox,
  SelectFilter,
  Table,
  Time,
} from "../ui";
import { useParam } from "../url";
import { type Event, KINDS, subjectLink, withCurrent } from "./events";

const MAX_ROWS = 1000;
const PERIODS = [
  ["", "Any time"],
  ["15m", "Last 15 minutes"],
  ["1h", "Last hour"],
  ["24h", "Last 24 hours"],
] as const;
const KIND_OPTIONS = [
  ["", "All kinds"] as const,
  ...Object.entries(KINDS)
    .filter(([kind]) => kind !== "unknown")
    .map(([kind, [text]]) => [kind, text] as const),
];

/** The order of events matters to the second, so the time is not relative. */
const exactTime = new Intl.DateTimeFormat("en", {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

function Subject({ event }: { event: Event }) {
  const { resource } = event;
  if (!resource) return <None />;
  const link = subjectLink(event);
  return (
    <>
      {link ? <Link to={link}>{resource.name}</Link> : resource.name}
      <div className="muted">
        {resource.type}
        {resource.mesh && ` in ${resource.mesh}`}
      </div>
    </>
  );
}

function Message({ event }: { event: Event }) {
  return (
    <>
      {event.message}
      {event.address && <span className="muted"> (from {event.address})</span>}
      {event.count > 1 && (
        <div className="muted">
          {count(event.count)} times, last <Time value={event.lastTime} />
        </div>
      )}
      {event.ongoing && <Badge tone="warn">Still trying</Badge>}
    </>
  );
}

const COLUMNS: Column<Event>[] = [
  {
    header: "Time",
    cell: ({ time }) => (
      <time dateTime={time} title={time}>
        {exactTime.format(new Date(time))}
      </time>
    ),
  },
  { header: "Zone", cell: ({ zone }) => zone || <None />, hidden: config.mode !== "global" },
  {
    header: "Kind",
    cell: ({ kind }) => {
      const [text, tone] = KINDS[kind] ?? KINDS.unknown;
      return <Badge tone={tone}>{text}</Badge>;
    },
  },
  { header: "Subject", cell: (event) => <Subject event={event} /> },
  { header: "What happened", cell: (event) => <Message event={event} /> },
];

function Missing({ missing }: { missing: Schemas["MissingEvents"][] }) {
  if (!missing.length) return null;
  return (
    <Notice tone="warn" title="Some events are missing">
      {missing.map(({ message }) => (
        <div key={message}>{sentence(message)}</div>
      ))}
    </Notice>
  );
}

function Filters() {
  const [params] = useSearchParams();
  const { meshes } = useDestinations();
  const zones = useZones().query.data?.items.map(({ name }) => name) ?? [];
  const select = (label: string, param: string, options: Parameters<typeof withCurrent>[0]) => (
    <SelectFilter
      label={label}
      param={param}
      options={withCurrent(options, params.get(param) ?? "")}
    />
  );
  const named = (all: string, names: string[]) => [
    ["", all] as const,
    ...names.map((name) => [name, name] as const),
  ];
  return (
    <>
      <SearchBox label="Whole name of a resource" param="name" />
      {select("Period", "since", PERIODS)}
      {select("Kind", "kind", KIND_OPTIONS)}
      {config.mode === "global" && select("Zone", "zone", named("All zones", zones))}
      {select("Mesh of the event", "mesh", named("All meshes", meshes))}
    </>
  );
}

function Timeline() {
  const [params] = useSearchParams();
  const [rows, setRows] = useParam("rows");
  const [since, zone, mesh, name] = ["since", "zone", "mesh", "name"].map(
    (param) => params.get(param) || undefined,
  );
  const kind = params.getAll("kind");
  const query = useGet(
    "/_events",
    { query: { since, zone, mesh, name, kind, size: rows === "all" ? MAX_ROWS : undefined } },
    { poll: 5000, keepPrevious: true },
  );
  const empty =
    since || zone || mesh || name || kind.length ? (
      <Empty
        title="No event matches"
        icon={<ScrollText />}
        action={<LinkButton to="/events">Show all events</LinkButton>}
      />
    ) : (
      <Empty title="There is no event that you may see" icon={<ScrollText />} />
    );
  return (
    <>
      <Missing missing={query.data?.missing ?? []} />
      <Card flush actions={<Filters />}>
        <Loaded query={query}>
          {({ items, truncated }) => (
            <>
              <Table
                label="Events"
                columns={COLUMNS}
                rows={items}
                rowKey={(event) => `${event.zone} ${event.id}`}
                empty={empty}
              />
              {truncated && (
                <div className="pager">
                  <span className="muted grow">
                    These are the newest {count(items.length)} events.
                  </span>
                  {rows !== "all" && <Button onClick={() => setRows("all")}>Show more</Button>}
                </div>
              )}
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}

export function EventsPage() {
  const can = useCan();
  return (
    <Page
      title="Events"
      description="What happened to proxies, services, zones and policies. The newest come first."
    >
      {!can.ready ? <Loading /> : can.readable ? <Timeline /> : <Forbidden />}
    </Page>
  );
}
