import { Crosshair, ShieldCheck } from "lucide-react";
import { lazy, Suspense, useState } from "react";
import { Link, useSearchParams } from "react-router";
import { CallerTable } from "../adoption/CallerTable";
import { adoptionLink } from "../adoption/callers";
import { count, plural } from "../format";
import { CallFailures } from "../incident/CallFailures";
import { topLink } from "../incident/top";
import { maySeeRates } from "../incident/useTop";
import { withAge } from "../inventory/common/counts";
import { useAccess } from "../policies/ownership";
import type { CallEnds } from "../policies/permissions/AllowDialog";
import { AllowOffer } from "../policies/permissions/AllowOffer";
import { useCan } from "../session/permissions";
import { Badge, Button, Empty, LinkButton, ResourceLink } from "../ui";
import { CallList, CallState } from "./CallList";
import { CoveragePanel } from "./Coverage";
import { serviceLink } from "./links";
import {
  type Call,
  callHealth,
  callId,
  callsOf,
  type Index,
  isBusy,
  isProblem,
  type Service,
} from "./model";
import { Panel } from "./Panel";
import { KINDS } from "./ServiceCard";
import type { Scene } from "./scene";
import { useSelectionLink } from "./selection";
import { Charts, FailureFigures, Figures } from "./TrafficView";
import { Why } from "./Why";
import { WhyForm } from "./WhyForm";
import { Passes, ZoneProxyPanel } from "./ZoneProxyViews";

interface Props {
  mesh: string;
  index: Index;
  onClose(): void;
}

const CUT_OFF = "The client's zone is offline, so its calls are not measured.";

/** Says so if the rates of a service are scaled up from some of its proxies. */
function Estimate({ service: { name, proxies } }: { service: Service }) {
  if (!proxies.read || proxies.read >= proxies.online) return null;
  return (
    <p className="muted">
      The rates are estimated from{" "}
      {`${count(proxies.read)} of the ${count(proxies.online)} proxies of ${name}.`}
    </p>
  );
}

function PlainTextCallers({ mesh, service }: { mesh: string; service: Service }) {
  const { plainText = [], omittedPlainText } = service;
  if (!plainText[0]) return null;
  return (
    <div className="map-section">
      <h3>Called in plain text by</h3>
      <div className="code-frame">
        <CallerTable label="Callers in plain text" calls={plainText} omitted={omittedPlainText} />
      </div>
      <Link to={adoptionLink(mesh, plainText[0].service)}>Show the next step</Link>
    </div>
  );
}

function ServicePanel({ mesh, index, service, onClose }: Props & { service: Service }) {
  const link = useSelectionLink();
  const { id, name, zone, traffic, proxies } = service;
  const { callers, callees } = callsOf(index, new Set([id]));
  const [health, page] = [index.health(service), serviceLink(mesh, service)];
  const list = {
    index,
    link: ({ from, to }: Call) => link({ from, to }),
    empty: "No call is known.",
  };
  const online =
    proxies.total > 0 &&
    withAge(
      `${count(proxies.online)} of ${plural(proxies.total, "proxy", "proxies")} online`,
      index.isCutOff(zone),
    );
  const subtitle = [`${KINDS[service.kind].name}${zone && ` in ${zone}`}`, online]
    .filter(Boolean)
    .join(" · ");
  return (
    <Panel title={name} subtitle={subtitle} onClose={onClose}>
      <div className="row">
        <span className="grow">
          <Badge tone={health.tone}>{health.text}</Badge>
        </span>
        <LinkButton
          to={link({
            node: id,
            focus: name,
            focusZone: zone,
            q: "",
            zone: "",
            first: "",
            last: "",
            page: "",
          })}
        >
          <Crosshair />
          Focus
        </LinkButton>
        {page && <LinkButton to={page}>Open</LinkButton>}
      </div>
      {isBusy(traffic) && <Figures traffic={traffic} />}
      <Estimate service={service} />
      {service.remote && (
        <p className="muted">
          It runs in another zone. The map of the global control plane shows its proxies and its own
          calls.
        </p>
      )}
      {service.members && (
        <div className="map-section">
          <h3>Members</h3>
          <div className="row">
            {service.members.map((node) => (
              <Link key={node} to={link({ node })}>
                {[index.services.get(node)?.name, index.services.get(node)?.zone]
                  .filter(Boolean)
                  .join(" in ")}
              </Link>
            ))}
          </div>
        </div>
      )}
      {(service.kind !== "gateway" || callers.length > 0) && (
        <div className="map-section">
          <h3>Called by</h3>
          <CallList {...list} calls={callers} end="from" />
        </div>
      )}
      <PlainTextCallers mesh={mesh} service={service} />
      {proxies.total > 0 && (
        <div className="map-section">
          <h3>Calls</h3>
          <CallList
            {...list}
            calls={callees}
            end="to"
            empty={index.isCutOff(zone) ? CUT_OFF : list.empty}
          />
        </div>
      )}
      {traffic && (traffic.http || isBusy(traffic)) && <Charts id={id} traffic={traffic} />}
      {service.proxy && (
        <p className="muted">
          Envoy's own statistics are on the page of a proxy, such as{" "}
          <ResourceLink to={{ type: "Dataplane", mesh, name: service.proxy }} />.
        </p>
      )}
    </Panel>
  );
}

const AllowDialog = lazy(async () => ({
  default: (await import("../policies/permissions/AllowDialog")).AllowDialog,
}));

/** The dialog stays open when the map learns of the permission before the write has returned. */
function AllowButton({
  isDenied,
  ...props
}: {
  mesh: string;
  isDenied: boolean;
  title: string;
  call: CallEnds;
}) {
  const [isOpen, setOpen] = useState(false);
  const { mesh, call } = props;
  if (useAccess(mesh).whyNot("create", { type: "MeshTrafficPermission", mesh, name: "" }))
    return null;
  return (
    <>
      {isDenied && (
        <AllowOffer mesh={mesh} call={call}>
          <Button variant="primary" onClick={() => setOpen(true)}>
            <ShieldCheck />
            Allow this call
          </Button>
        </AllowOffer>
      )}
      <Suspense>{isOpen && <AllowDialog {...props} onClose={() => setOpen(false)} />}</Suspense>
    </>
  );
}

function CallPanel({ mesh, index, call, onClose }: Props & { call: Call }) {
  const link = useSelectionLink();
  const seesRates = maySeeRates(useCan(mesh));
  // The explanation of a denial already has its cause.
  const isFailing = isProblem(callHealth(call)) && call.verdict !== "denied";
  // The causes stay once they are shown, so that rare failures do not make the panel jump.
  const [hasFailed, setHasFailed] = useState(isFailing);
  if (isFailing && !hasFailed) setHasFailed(true);
  const [from, to] = [index.services.get(call.from), index.services.get(call.to)];
  if (!from || !to) return null;
  const { traffic, client } = call;
  const sharesName = index.map.nodes.some(({ name, kind }) => name === to.name && kind !== to.kind);
  const service = call.service ?? (sharesName ? to.id : to.name);
  // An id already has the zone.
  const serviceZone = service === to.id ? undefined : to.zone || undefined;
  const end = ({ id, name }: Service) => <Link to={link({ node: id })}>{name}</Link>;
  const zones = !to.zone
    ? `From ${from.zone}`
    : from.zone === to.zone
      ? `Within ${from.zone}`
      : `From ${from.zone} to ${to.zone}`;
  return (
    <Panel
      title={
        <>
          {end(from)} → {end(to)}
        </>
      }
      subtitle={
        <span className="row">
          {zones} <CallState call={call} />
        </span>
      }
      onClose={onClose}
    >
      {client && (
        <AllowButton
          mesh={mesh}
          isDenied={call.verdict === "denied"}
          title={`Allow ${from.name} to call ${to.name}?`}
          call={{ client, service: to.id }}
        />
      )}
      {call.rates ? (
        <FailureFigures rates={call.rates} />
      ) : (
        traffic && <Figures traffic={traffic} />
      )}
      {call.isCutOff && <p className="muted">{CUT_OFF}</p>}
      {call.state === "declared" && !call.rates && !call.isCutOff && (
        <p className="muted">The client lists this outbound, but no call was seen.</p>
      )}
      {traffic && <Estimate service={from} />}
      {hasFailed && seesRates && (
        <CallFailures mesh={mesh} focus={{ client: from.id, service: to.id }} />
      )}
      {seesRates && client && (
        <Link to={topLink(mesh, { client: from.id, service: to.id, by: "client" })}>
          Show these calls in the live traffic
        </Link>
      )}
      <Passes index={index} call={call} />
      {client ? (
        <Why
          mesh={mesh}
          question={{ client, service, serviceZone }}
          isFailing={hasFailed}
          isGateway={from.kind === "gateway"}
        />
      ) : (
        <p className="muted">
          These calls go to addresses that are not services of the mesh. A MeshPassthrough policy
          can limit them.
        </p>
      )}
      {traffic && <Charts id={callId(call)} traffic={traffic} />}
      {client && (
        <Link to={link({ panel: "why", client, service })}>
          Explain a particular method and path
        </Link>
      )}
    </Panel>
  );
}

/** The panel that the URL asks for, if any. */
export function SelectionPanel({ scene, ...props }: Props & { scene: Scene }) {
  const [params] = useSearchParams();
  const link = useSelectionLink();
  const { index, onClose } = props;
  const [node, from, to, panel] = ["node", "from", "to", "panel"].map((name) => params.get(name));
  if (panel === "why") return <WhyForm {...props} />;
  if (panel === "coverage") return <CoveragePanel map={index.map} onClose={onClose} />;
  if (!node && !(from && to)) return null;
  const service = node ? index.services.get(node) : undefined;
  if (service) return <ServicePanel key={service.id} {...props} service={service} />;
  const group = index.map.zoneProxies?.find(({ id }) => id === node);
  if (group) return <ZoneProxyPanel key={group.id} index={index} group={group} onClose={onClose} />;
  const call = index.map.edges.find((call) => call.from === from && call.to === to);
  if (call) return <CallPanel key={callId(call)} {...props} call={call} />;
  const line = scene.lines.find((line) => line.from === from && line.to === to);
  const title = (id: string) => scene.cards.find((card) => card.id === id)?.title;
  return line ? (
    <Panel
      key={line.id}
      title={`${title(line.from)} → ${title(line.to)}`}
      subtitle={plural(line.calls.length, "call")}
      onClose={onClose}
    >
      <CallList
        index={index}
        calls={line.calls}
        end="both"
        link={({ from, to }) => link({ from, to })}
        empty="No call is known."
      />
    </Panel>
  ) : (
    <Panel title="Not on the map" onClose={onClose}>
      <Empty
        title={node ? "This service is gone" : "This call was not seen"}
        action={<LinkButton to={link({ panel: "why" })}>Explain a call</LinkButton>}
      >
        {node
          ? "It was deleted, or nothing calls it any more."
          : "The client has restarted, or its statistics have not been read."}
      </Empty>
    </Panel>
  );
}
