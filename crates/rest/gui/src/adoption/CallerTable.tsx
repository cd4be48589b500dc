import { config } from "../config";
import { count } from "../format";
import { Status, Table } from "../ui";
import { lastCallText, machineText, outcomeOf, type PlainTextCall } from "./callers";

interface Props {
  label: string;
  calls: readonly PlainTextCall[];
  /** The number of callers that the answer leaves out. */
  omitted?: number;
  /** The columns that say what is called, beside the port. A narrow panel has room for none. */
  shows?: "service" | "instance";
}

const caller = (call: PlainTextCall) => (
  <>
    {call.address}
    <div className="muted">{machineText(call)}</div>
  </>
);

const instance = ({ proxy, zone }: PlainTextCall) => (
  <>
    {proxy} {config.mode === "global" && <span className="muted">in {zone}</span>}
  </>
);

function outcome(call: PlainTextCall) {
  const { tone, text } = outcomeOf(call);
  return (
    <>
      <Status tone={tone}>{text}</Status>
      {call.permission && <div className="muted">{call.permission}</div>}
    </>
  );
}

/** Callers in plain text, and what the policies do with their next call. */
export function CallerTable({ label, calls, omitted = 0, shows }: Props) {
  return (
    <>
      <Table
        label={label}
        rows={calls}
        columns={[
          { header: "Caller", cell: caller },
          { header: "Service", cell: (call) => call.service, hidden: shows !== "service" },
          { header: "Instance", cell: instance, hidden: !shows },
          { header: "Port", cell: (call) => call.port },
          { header: "Last call", cell: lastCallText, hidden: !shows },
          { header: "Next call", cell: outcome },
        ]}
      />
      {omitted > 0 && <p className="card-body muted">The list leaves out {count(omitted)}.</p>}
    </>
  );
}
