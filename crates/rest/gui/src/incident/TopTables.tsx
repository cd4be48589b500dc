import { Activity } from "lucide-react";
import { Link } from "react-router";
import type { Schemas } from "../api/client";
import { count } from "../format";
import { None } from "../inventory/common/names";
import { millis, percent, perSecond } from "../map/model";
import { Badge, type Column, Empty, ResourceLink, Table } from "../ui";
import {
  causeText,
  type Focus,
  qualified,
  type Rates,
  shareOf,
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

function Causes({ rates }: Measured) {
  if (!rates.failures.length) return <None />;
  return (
    <span className="row">
      {rates.failures.map((failure) => (
        <Badge key={failure.cause} tone={toneOf(failure, rates)}>
          {causeText(failure, rates)}
        </Badge>
      ))}
    </span>
  );
}

const RATES: Column<Measured>[] = [
  { header: "Calls/s", numeric: true, cell: ({ rates }) => perSecond(rates.calls) },
  {
    header: "Failed",
    numeric: true,
    cell: ({ rates }) => (rates.calls ? percent(shareOf(rates.failed, rates)) : <None />),
  },
  {
    header: "Retries/s",
    numeric: true,
    cell: ({ rates }) => (rates.retries ? perSecond(rates.retries) : <None />),
  },
  quantile("p50"),
  quantile("p95"),
  quantile("p99"),
  { header: "Causes", cell: ({ rates }) => <Causes rates={rates} /> },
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

function Name({ service, to }: { service: Schemas["ServiceRef"]; to: string }) {
  return (
    <>
      <Link to={to}>{service.name}</Link> <span className="muted">{service.zone}</span>
    </>
  );
}

export function ByService({ mesh, top, focus }: Props) {
  const name = ({ service }: Top["services"][number]) => (
    <Name
      service={service}
      to={topLink(mesh, { ...focus, service: qualified(service), by: "client" })}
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
    <Name service={row[side]} to={topLink(mesh, { ...focus, [side]: qualified(row[side]), by })} />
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
    <Name
      service={service}
      to={topLink(mesh, { ...focus, service: qualified(service), by: "instance" })}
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
