// Live rates and the causes of failures, as `ikadactl top` shows them.

import { SearchX } from "lucide-react";
import type { SyntheticEvent } from "react";
import { useSearchParams } from "react-router";
import { CallerTable } from "../adoption/CallerTable";
import { ApiError } from "../api/client";
import { config } from "../config";
import { plural } from "../format";
import { useCan } from "../session/permissions";
import {
  Button,
  Card,
  Empty,
  Forbidden,
  LinkButton,
  Loaded,
  Loading,
  Page,
  ParamTabs,
  Status,
} from "../ui";
import { useParam, usePathParam, useSetParams } from "../url";
import { HistoryCharts } from "./HistoryCharts";
import { NotRead, Reasons } from "./Reasons";
import { ByClient, ByInstance, ByService, ByZone } from "./TopTables";
import { coverageText, type Focus, type Top, topLink } from "./top";
import { maySeeRates, useTop } from "./useTop";

const TITLE = "Live traffic";
const MAX_ROWS = 1000;
const VIEWS = [
  { value: "service", label: "By service", Rows: ByService },
  { value: "client", label: "By client", Rows: ByClient },
  { value: "instance", label: "By instance", Rows: ByInstance },
  { value: "zone", label: "By zone", Rows: ByZone },
] as const;
const FIELDS = [
  ["service", "Service", "All services"],
  ["client", "Client", "All clients"],
  ["zone", "Zone of the proxies", "All zones"],
] as const;

/** The API rejects a name that it does not know, so the form waits until the name is complete. */
function FocusForm({ mesh, focus }: { mesh: string; focus: Focus }) {
  const setParams = useSetParams();
  const fields = FIELDS.filter(([name]) => name !== "zone" || config.mode === "global");
  const onSubmit = (event: SyntheticEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    setParams(Object.fromEntries(fields.map(([name]) => [name, String(form.get(name)).trim()])));
  };
  return (
    <form className="row incident-focus" onSubmit={onSubmit} autoComplete="off" spellCheck={false}>
      {fields.map(([name, label, placeholder]) => (
        <label key={name} className="field">
          {label}
          <input
            key={focus[name]}
            name={name}
            defaultValue={focus[name]}
            placeholder={placeholder}
          />
        </label>
      ))}
      <Button type="submit">Filter</Button>
      {Object.values(focus).some(Boolean) && (
        <LinkButton variant="quiet" to={topLink(mesh)}>
          Show all calls
        </LinkButton>
      )}
    </form>
  );
}

function Tables({ mesh, top, focus }: { mesh: string; top: Top; focus: Focus }) {
  const [by] = useParam("by");
  const [rows, setRows] = useParam("rows");
  const { Rows } = VIEWS.find(({ value }) => value === by) ?? VIEWS[0];
  return (
    <>
      {top.incidents.length > 0 && (
        <Card flush title="Why calls fail">
          <Reasons incidents={top.incidents} />
        </Card>
      )}
      <NotRead top={top} />
      <HistoryCharts mesh={mesh} history={top.history ?? []} />
      <ParamTabs label="How the calls are grouped" param="by" tabs={VIEWS} />
      <Card flush>
        <Rows mesh={mesh} top={top} focus={focus} />
      </Card>
      {top.plainText && (
        <Card flush title="Callers in plain text">
          <CallerTable
            label="Callers in plain text"
            calls={top.plainText}
            omitted={top.omittedPlainText}
            shows="service"
          />
        </Card>
      )}
      {top.pending > 0 && (
        <p className="muted">
          {plural(top.pending, "proxy has", "proxies have")} no rates yet. The others stand for
          them.
        </p>
      )}
      {top.omitted > 0 && (
        <div className="row">
          <span className="muted">The lists leave out {plural(top.omitted, "row")} in all.</span>
          {rows !== "all" && <Button onClick={() => setRows("all")}>Show more</Button>}
        </div>
      )}
    </>
  );
}

function Traffic({ mesh }: { mesh: string }) {
  const [params] = useSearchParams();
  const focus: Focus = Object.fromEntries(
    FIELDS.map(([name]) => [name, params.get(name) ?? undefined]),
  );
  const limit = params.get("rows") === "all" ? MAX_ROWS : undefined;
  const query = useTop(mesh, { ...focus, limit, history: true });
  const { data, error } = query;
  const isLive = data?.zones.some(({ coverage }) => coverage.read > 0);
  const status = error ? (
    <Status tone="bad">Stale</Status>
  ) : (
    data && <Status tone={isLive ? "ok" : "neutral"}>{coverageText(data)}</Status>
  );
  return (
    <Page
      title={TITLE}
      badges={data && <span className="incident-status muted">{status}</span>}
      description="A call is a request or a TCP connection. The rows with the most failures come first."
    >
      <FocusForm mesh={mesh} focus={focus} />
      {error instanceof ApiError && error.status === 404 ? (
        <Card>
          <Empty title="Nothing matches" icon={<SearchX />}>
            {error.message}
          </Empty>
        </Card>
      ) : (
        <Loaded query={query}>{(top) => <Tables mesh={mesh} top={top} focus={focus} />}</Loaded>
      )}
    </Page>
  );
}

export function TopPage() {
  const mesh = usePathParam("mesh");
  const can = useCan(mesh);
  if (maySeeRates(can)) return <Traffic mesh={mesh} />;
  const forbidden = (
    <Forbidden>You need to read everything in the mesh, and the permission VIEW_STATS.</Forbidden>
  );
  return <Page title={TITLE}>{can.ready ? forbidden : <Loading />}</Page>;
}
