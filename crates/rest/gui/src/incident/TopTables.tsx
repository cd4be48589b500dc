import { Activity } from "lucide-react";
import { count } from "../format";
import { None } from "../inventory/common/names";
import { millis, percent, perSecond } from "../map/model";
import { Badge, type Column, Empty, ResourceLink, Table } from "../ui";
import { ServiceName } from "./ServiceName";
import {
  type Focus,
  failureText,
  type Rates,
  shareOf,
  statusTexts,
  type Top,
  toneOf,
  topLink,
} from "./top";

type Measured = { rates: Rates };

const quantile = (name: "p50" | "p95" | "p99"): Column<Measured> => ({
  header: name,
  numeric: true,
  cell: ({ rates: { latency } }) => (latency ? millis(latency[name]) : <None />),
});

export function Failures({ rates }: Measured) {
  if (!rates.failures.length) return <None />;
  return (
    <span className="row">
      {rates.failures.map((failure) => (
        <Badge key={`${failure.cause} ${failure.symptom}`} tone={toneOf(failure, rates)}>
          {failureText(failure, rates)}
        </Badge>
      ))}
    </span>
  );
}

function Statuses({ rates }: Measured) {
  const texts = statusTexts(rates);
  if (!texts.length) return <None />;
  return texts.map((text) => (
    <div key={text} className="nowrap">
      {text}
    </div>
  ));
}

const RATES: Column<Measured>[] = [
  { header: "Calls/s", numeric: true, cell: ({ rates }) => perSecond(rates.calls) },
  {
    header: "Failed",
    numeric: true,
    cell: ({ rates }) => (rates.calls ? percent(shareOf(rates.failed, rates)) : <None />),
  },
  {
    header: "Waiting",
    numeric: true,
    cell: ({ rates }) => (rates.waiting ? count(Math.ceil(rates.waiting)) : <None />),
  },
  {
    header: "Retries/s",
    numeric: true,
    cell: ({ rates }) => (rates.retries ? perSecond(rates.retries) : <None />),
  },
  quantile("p50"),
  quantile("p95"),
  quantile("p99"),
  { header: "Status codes", cell: ({ rates }) => <Statuses rates={rates} /> },
  { header: "Failures", cell: ({ rates }) => <Failures rates={rates} /> },
];

interface Props {
  mesh: string;
  top: Top;
  focus: Focus;
}

function NoCalls({ top }: { top: Top }) {
  return (
    <Empty title={top.pending ? "No call was seen yet" : "No call was seen"} icon={<Activity />}>
      A call appears here a few seconds after it has passed a proxy that was read.
    </Empty>
  );
}

export function ByService({ mesh, top, focus }: Props) {
  const name = ({ service }: Top["services"][number]) => (
    <ServiceName
      service={service}
      to={topLink(mesh, { ...focus, service: service.id, by: "client" })}
    />
  );
  return (
    <Table
      label="Calls by service"
      rows={top.services}
      rowKey={({ service }) => service.id}
      columns={[
        { header: "Service", cell: name },
        {
          header: "Measured at",
          cell: ({ measuredAt }) => (measuredAt === "clients" ? "Its clients" : "Its instances"),
          hidden: top.services.every(({ measuredAt }) => measuredAt === "clients"),
        },
        ...RATES,
      ]}
      empty={<NoCalls top={top} />}
    />
  );
}

export function ByClient({ mesh, top, focus }: Props) {
  const end = (side: "client" | "service", by: string) => (row: Top["clients"][number]) => (
    <ServiceName service={row[side]} to={topLink(mesh, { ...focus, [side]: row[side].id, by })} />
  );
  return (
    <Table
      label="Calls by client"
      rows={top.clients}
      rowKey={({ client, service }) => `${client.id} ${service.id}`}
      columns={[
        { header: "Client", cell: end("client", "client") },
        { header: "Service", cell: end("service", "instance") },
        ...RATES,
      ]}
      empty={<NoCalls top={top} />}
    />
  );
}

export function ByInstance({ mesh, top, focus }: Props) {
  const instance = ({ name, proxy }: Top["instances"][number]) => (
    <ResourceLink to={{ type: "Dataplane", mesh, name: proxy }}>{name}</ResourceLink>
  );
  const service = ({ service }: Top["instances"][number]) => (
    <ServiceName
      service={service}
      to={topLink(mesh, { ...focus, service: service.id, by: "instance" })}
    />
  );
  const noFailures = (
    <Empty title="No instance that was read has failures" icon={<Activity />}>
      Choose a service to see all of its instances.
    </Empty>
  );
  return (
    <Table
      label="Calls by instance"
      rows={top.instances}
      rowKey={({ proxy, service, address }) => `${proxy} ${service.id} ${address}`}
      columns={[
        { header: "Instance", cell: instance },
        { header: "Service", cell: service },
        { header: "Address", cell: ({ address }) => <code>{address}</code> },
        ...RATES,
      ]}
      empty={focus.service ? <NoCalls top={top} /> : noFailures}
    />
  );
}

/** A zone that was not read has no rates, which is not the same as no calls. */
export function ByZone({ top }: Props) {
  const rows = top.zones
    .filter(({ coverage }) => coverage.read > 0)
    .flatMap(({ coverage, sent, received }) => [
      { coverage, side: "Sends", rates: sent },
      { coverage, side: "Receives", rates: received },
    ]);
  return (
    <Table
      label="Calls by zone"
      rows={rows}
      rowKey={({ coverage, side }) => `${coverage.name} ${side}`}
      columns={[
        { header: "Zone", cell: ({ coverage }) => coverage.name },
        { header: "Direction", cell: ({ side }) => side },
        {
          header: "Proxies read",
          numeric: true,
          cell: ({ coverage }) => `${count(coverage.read)} of ${count(coverage.proxies)}`,
        },
        ...RATES,
      ]}
      empty={<NoCalls top={top} />}
    />
  );
}
