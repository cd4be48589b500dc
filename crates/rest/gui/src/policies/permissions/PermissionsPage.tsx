// From a mesh that allows every call to one that allows the calls that were seen.

import "../policies.css";
import { Check, RefreshCw, ShieldOff } from "lucide-react";
import { type ReactNode, useEffect, useState } from "react";
import { ApiError, type Schemas } from "../../api/client";
import { count, duration, plural } from "../../format";
import { maySeeRates } from "../../incident/useTop";
import { StaleZones } from "../../inventory/common/StaleZones";
import { useCan } from "../../session/permissions";
import {
  Badge,
  Button,
  Card,
  Empty,
  Forbidden,
  Loaded,
  Loading,
  Notice,
  Page,
  ResourceLink,
  Time,
} from "../../ui";
import { usePathParam } from "../../url";
import { Rollout } from "../change/Rollout";
import { WatchReport } from "../change/WatchReport";
import { useWatched } from "../change/watch";
import { useAccess } from "../ownership";
import { AllowDialog } from "./AllowDialog";
import { type ObservedCall, PlanTables } from "./PlanTables";
import { Risks, type Step, StepDialog, usePlan } from "./StepDialog";

type Plan = Schemas["PermissionPlan"];

function StepCard({
  number,
  title,
  isDone,
  actions,
  children,
}: {
  number: number;
  title: string;
  isDone: boolean;
  actions?: ReactNode;
  children: ReactNode;
}) {
  return (
    <li className="card card-body policy-section">
      <h2 className="row">
        {number}. {title}
        {isDone && (
          <Badge tone="ok">
            <Check />
            Done
          </Badge>
        )}
      </h2>
      <p className="grow">{children}</p>
      <div className="row">{actions}</div>
    </li>
  );
}

function Steps({
  plan,
  reread,
  onStep,
}: {
  plan: Plan;
  reread: ReactNode;
  onStep?: (step: Step) => void;
}) {
  const { stage, calls, proxies, batch, shadowSeconds } = plan;
  const observed = proxies.filter(
    ({ observedSeconds }) => typeof observedSeconds === "number",
  ).length;
  const number = (status: ObservedCall["status"]) =>
    calls.filter((call) => call.status === status).length;
  const [denied, unknown] = [number("wouldBeDenied"), number("unknown")];
  const button = (step: Step, label: string, isNext: boolean) =>
    onStep && (
      <Button variant={isNext ? "primary" : "plain"} onClick={() => onStep(step)}>
        {label}
      </Button>
    );
  const outcome = calls.length
    ? `${denied ? plural(denied, "call") : "No call that was seen"} would have been denied.${unknown ? ` That is unknown for ${plural(unknown, "call")}.` : ""}`
    : "No call was seen, so its effect is unknown.";
  const shadow = {
    notStarted: batch
      ? "Store the proposal as shadow policies, which deny nothing. Then leave it for a while."
      : plan.refusal,
    shadow: `The proposal has been in shadow for ${duration((shadowSeconds ?? 0) * 1000)}. ${outcome}`,
    enforced: "The shadow policies were put in force.",
  };
  return (
    <ol className="policy-steps" aria-label="Steps">
      <StepCard
        number={1}
        title="Observe"
        isDone={observed > 0 && observed === proxies.length}
        actions={reread}
      >
        {count(observed)} of {plural(proxies.length, "proxy", "proxies")} answered. They have seen
        calls between {plural(calls.length, "pair")} of services.
      </StepCard>
      <StepCard
        number={2}
        title="Run in shadow"
        isDone={stage !== "notStarted"}
        actions={
          batch &&
          stage !== "enforced" &&
          button(
            "shadow",
            stage === "shadow" ? "Update the proposal" : "Run in shadow",
            stage !== "shadow" || denied > 0,
          )
        }
      >
        {shadow[stage]}
      </StepCard>
      <StepCard
        number={3}
        title="Enforce"
        isDone={stage === "enforced"}
        actions={
          stage === "enforced"
            ? button("rollback", "Roll back", false)
            : stage === "shadow" && button("enforce", "Enforce", !denied)
        }
      >
        {stage === "enforced"
          ? "The permissions are in force. A call that none of them allows is denied."
          : "One write puts the proposal in force, and removes what allows every client. You can roll it back."}
      </StepCard>
    </ol>
  );
}

/** The permissions that allow every client. Those in `keep` are no longer among the plan's. */
function Replaced({
  mesh,
  plan,
  keep,
  onKeep,
}: {
  mesh: string;
  plan: Plan;
  keep: string[];
  onKeep: (names: string[]) => void;
}) {
  // The plan stays that of the previous choice until the proxies have been read again.
  const [offered, setOffered] = useState<string[]>([]);
  const all = [...plan.replaced, ...plan.kept.filter(({ name }) => offered.includes(name))].sort(
    (a, b) => a.name.localeCompare(b.name),
  );
  const choose = (name: string, isKept: boolean) => {
    setOffered([...offered, name]);
    onKeep(isKept ? [...keep, name] : keep.filter((one) => one !== name));
  };
  if (!all.length) return null;
  return (
    <Card
      title="Permissions that allow every client"
      description="Enforcing removes them, or that part of them. All other permissions stay."
    >
      {all.map(({ type, name }) => (
        <div key={`${type} ${name}`} className="row">
          <p className="grow">
            <ResourceLink to={{ type, mesh, name }} /> <span className="muted">{type}</span>
          </p>
          <label className="row">
            <input
              type="checkbox"
              checked={keep.includes(name)}
              onChange={({ target }) => choose(name, target.checked)}
            />
            Keep<span className="sr-only"> {name}</span>
          </label>
        </div>
      ))}
    </Card>
  );
}

function Content({ mesh }: { mesh: string }) {
  const [keep, setKeep] = useState<string[]>([]);
  const [open, setOpen] = useState<Step | ObservedCall>();
  const [revision, setRevision] = useState<number>();
  const query = usePlan(mesh, "shadow", keep);
  const reason = useAccess(mesh).whyNot("create", {
    type: "MeshTrafficPermission",
    mesh,
    name: "",
  });
  const wasRolledBack = !!useWatched(revision ?? 0)?.rollback;
  const { refetch } = query;
  useEffect(() => {
    if (wasRolledBack) void refetch();
  }, [wasRolledBack, refetch]);
  const onSaved = (saved: number) => {
    setOpen(undefined);
    setRevision(saved);
    void query.refetch();
  };
  const dialog = { mesh, onSaved, onClose: () => setOpen(undefined) };
  const reread = (
    <>
      <Button disabled={query.isFetching} onClick={() => query.refetch()}>
        <RefreshCw />
        {query.isFetching ? "Reading…" : "Read again"}
      </Button>
      <span className="muted">
        {query.dataUpdatedAt > 0 && <Time value={query.dataUpdatedAt} />}
      </span>
    </>
  );
  if (query.error instanceof ApiError && query.error.status === 409) {
    return (
      <Empty
        title="No permissions can be proposed"
        icon={<ShieldOff />}
        action={<Button onClick={() => query.refetch()}>Try again</Button>}
      >
        {query.error.message}
      </Empty>
    );
  }
  return (
    <>
      {query.isPending && (
        <p className="muted">
          Reading the statistics of every proxy. With thousands of proxies this can take minutes.
        </p>
      )}
      <Loaded query={query}>
        {(plan) => (
          <>
            {reason && <Notice tone="neutral">{reason}</Notice>}
            <StaleZones of={plan} />
            <Steps plan={plan} reread={reread} onStep={reason ? undefined : setOpen} />
            {revision !== undefined && <WatchReport revision={revision} mesh={mesh} />}
            {revision !== undefined && !wasRolledBack && plan.stage !== "shadow" && (
              <Rollout key={revision} revision={revision} mesh={mesh} />
            )}
            {plan.stage !== "enforced" && <Risks plan={plan} />}
            {plan.notes.length > 0 && <Notice>{plan.notes.join(" ")}</Notice>}
            <Replaced mesh={mesh} plan={plan} keep={keep} onKeep={setKeep} />
            <PlanTables mesh={mesh} plan={plan} onAllow={reason ? undefined : setOpen} />
          </>
        )}
      </Loaded>
      {typeof open === "string" && <StepDialog {...dialog} step={open} keep={keep} />}
      {typeof open === "object" && (
        <AllowDialog
          {...dialog}
          title={`Allow ${open.client} to call ${open.service}?`}
          call={{ client: open.clientProxy, service: open.service }}
        />
      )}
    </>
  );
}

export function PermissionsPage() {
  const mesh = usePathParam("mesh");
  const can = useCan(mesh);
  return (
    <Page
      title="Permissions from traffic"
      description="Allow exactly the calls that the proxies have seen, and deny all others."
    >
      {!can.ready ? (
        <Loading />
      ) : maySeeRates(can) ? (
        <Content key={mesh} mesh={mesh} />
      ) : (
        <Forbidden />
      )}
    </Page>
  );
}
