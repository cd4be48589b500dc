// How far each service has moved from plain text to strict mTLS, as `ikadactl adopt status` shows.

import { Link } from "react-router";
import type { Schemas } from "../api/client";
import { count, duration, plural } from "../format";
import { maySeeRates } from "../incident/useTop";
import { LocalTable } from "../inventory/common/LocalTable";
import { StaleZones } from "../inventory/common/StaleZones";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import {
  Badge,
  Drawer,
  Empty,
  Facts,
  Forbidden,
  Loaded,
  Loading,
  MarkedText,
  Notice,
  Page,
  Stat,
  Status,
  type Tone,
} from "../ui";
import { useParam, usePathParam } from "../url";
import { CallerTable } from "./CallerTable";
import { adoptionLink, shortList } from "./callers";

type Service = Schemas["ServiceAdoption"];

const MAX_SERVICES = 1000;

const MODES: Record<Service["mode"], [string, Tone]> = {
  noMtls: ["No mTLS", "bad"],
  permissive: ["Permissive", "warn"],
  strict: ["Strict", "ok"],
  onlyCalls: ["Only calls", "neutral"],
};

const ADVICE: Record<Service["advice"], [string, Tone]> = {
  readmitCallers: ["Readmit its callers", "bad"],
  enableMtls: ["Turn on mTLS", "warn"],
  moveCallers: ["Move its callers", "warn"],
  completeReports: ["Callers may be missing", "warn"],
  wait: ["Wait for rare callers", "info"],
  makeStrict: ["Make it strict", "info"],
  done: ["Done", "ok"],
};

const useAdoption = (mesh: string, query: { service?: string; size?: number }) =>
  useGet(
    "/meshes/{mesh}/_adoption",
    { path: { mesh }, query },
    { watch: ["Mesh", "MeshTLS", "MeshTrafficPermission"], mesh, poll: 10_000 },
  );

const addressesOf = ({ plainText }: Service) =>
  plainText.map(({ address, outcome }) =>
    outcome === "accepted" ? address : `${address} (${outcome})`,
  );

const searchText = (row: Service) =>
  [row.service, MODES[row.mode][0], ...row.mtlsClients, ...addressesOf(row)]
    .join(" ")
    .toLowerCase();

const modeOf = ({ mode }: Service) => <Badge tone={MODES[mode][1]}>{MODES[mode][0]}</Badge>;

const observedText = ({ observedSeconds }: Service) =>
  typeof observedSeconds === "number" ? duration(observedSeconds * 1000) : "";

const orDash = (text: string) => text || <span className="muted">–</span>;

const sentences = (texts: readonly string[]) =>
  texts.map((text) => (
    <div key={text}>
      <MarkedText text={text} />
    </div>
  ));

function nextStep({ advice, nextStep, gaps }: Service) {
  const [text, tone] = ADVICE[advice];
  return (
    <>
      <Status tone={tone}>{text}</Status>
      {advice !== "done" && <div className="muted">{sentences([nextStep])}</div>}
      {advice !== "completeReports" && gaps.length > 0 && (
        <div>
          <Status tone="warn">{ADVICE.completeReports[0]}</Status>
        </div>
      )}
    </>
  );
}

function ServiceDetails({ row }: { row: Service }) {
  const [title, tone] = ADVICE[row.advice];
  return (
    <>
      <Notice tone={tone} title={title}>
        <MarkedText text={row.nextStep} />
      </Notice>
      {row.gaps.length > 0 && (
        <Notice tone="warn" title="The reports are incomplete">
          {sentences(row.gaps)}
        </Notice>
      )}
      <Facts
        items={[
          ["Mode", modeOf(row)],
          ["Observed for", observedText(row)],
          ["Clients with mTLS", row.mtlsClients.join(", ") || "None was seen"],
          ["Callers in plain text", row.plainTextTotal ? "" : "None was seen"],
        ]}
      />
      {row.plainTextTotal > 0 && (
        <div className="code-frame">
          <CallerTable
            label="Callers in plain text"
            calls={row.plainText}
            omitted={row.plainTextTotal - row.plainText.length}
            shows="instance"
          />
        </div>
      )}
    </>
  );
}

/** It asks for the one service, because the list has only the first services and callers. */
function ServiceDrawer(props: { mesh: string; service: string; onClose(): void }) {
  const { mesh, service, onClose } = props;
  return (
    <Drawer wide title={service} onClose={onClose}>
      <Loaded query={useAdoption(mesh, { service })}>
        {({ services }) => services.map((row) => <ServiceDetails key={row.service} row={row} />)}
      </Loaded>
    </Drawer>
  );
}

function Services({ mesh }: { mesh: string }) {
  const [selected, select] = useParam("service");
  const plainCallers = (row: Service) =>
    orDash(shortList(addressesOf(row), row.plainText.length === row.plainTextTotal));
  return (
    <>
      <Loaded query={useAdoption(mesh, { size: MAX_SERVICES })}>
        {(status) => (
          <>
            <StaleZones of={status} />
            <div className="stats">
              <Stat label="Services" value={count(status.total)} />
              <Stat label="Need no further step" value={count(status.done)} />
              <Stat
                label="Lock a caller out"
                value={count(status.lockingOut)}
                note={status.lockingOut > 0 && "Calls fail, or will"}
                tone="bad"
              />
            </div>
            {status.notes.length > 0 && <Notice>{sentences(status.notes)}</Notice>}
            <LocalTable
              label="Adoption of services"
              rows={status.services}
              rowKey={(row) => row.service}
              selected={selected}
              onSelect={(row) => select(row.service)}
              searchText={searchText}
              searchLabel="Filter by service, mode, client or address"
              columns={[
                {
                  header: "Service",
                  cell: ({ service }) => <Link to={adoptionLink(mesh, service)}>{service}</Link>,
                },
                { header: "Mode", cell: modeOf },
                { header: "With mTLS", cell: (row) => orDash(shortList(row.mtlsClients)) },
                { header: "In plain text", cell: plainCallers },
                { header: "Observed for", cell: (row) => orDash(observedText(row)) },
                { header: "Next step", cell: nextStep },
              ]}
              empty={
                <Empty
                  title="This mesh has no services yet"
                  command={`ikadactl enroll SERVICE --mesh ${mesh} --port PORT --adopt`}
                >
                  Enroll a running service so that its callers go on.
                </Empty>
              }
            />
            {status.total > status.services.length && (
              <p className="muted">
                The list leaves out {plural(status.total - status.services.length, "service")} whose
                next step is less urgent.
              </p>
            )}
          </>
        )}
      </Loaded>
      {selected && <ServiceDrawer mesh={mesh} service={selected} onClose={() => select()} />}
    </>
  );
}

export function AdoptionPage() {
  const mesh = usePathParam("mesh");
  const can = useCan(mesh);
  return (
    <Page
      title="Adoption"
      description="Who calls each service with mTLS, who still calls it in plain text, and what to do next."
    >
      {!can.ready ? <Loading /> : maySeeRates(can) ? <Services mesh={mesh} /> : <Forbidden />}
    </Page>
  );
}
