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
  MarkedText,
  Notice,
  Page,
  ResourceLink,
  Time,
} from "../../ui";
import { useParam, usePathParam, useSetParams } from "../../url";
import { Outcome, useRevision } from "../change/Outcome";
import { useAccess } from "../ownership";
import { AllowDialog } from "./AllowDialog";
import { endsOf, type ObservedCall, PlanTables } from "./PlanTables";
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
  const { calls, proxies, batch, shadowSeconds, replaced } = plan;
  const stage = plan.inForce ? "enforced" : plan.stage;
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
      : plan.refusal && <MarkedText text={plan.refusal} />,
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
          ? replaced.length
            ? "The proposal is stored in force, but the permissions below still allow every client."
            : "The proposal is stored in force. A proxy that has it denies the calls that no permission allows."
          : "One write puts the proposal in force, and removes what allows every client. You can roll it back."}
      </StepCard>
    </ol>
  );
}

/** The permissions that allow every client although the proposal is in force. */
function Kept({ plan, onRemove }: { plan: Plan; onRemove?: (keep: string[]) => void }) {
  const names = plan.replaced.map(({ name }) => name);
  if (!names.length) return null;
  return (
    <Card title="Permissions that still allow every client">
      {plan.replaced.map((permission) => (
        <div key={`${permission.type} ${permission.name}`} className="row">
          <p className="grow">
            <ResourceLink to={permission} /> <span className="muted">{permission.type}</span>
          </p>
          {onRemove && (
            <Button onClick={() => onRemove(names.filter((name) => name !== permission.name))}>
              Stop keeping<span className="sr-only"> {permission.name}</span>
            </Button>
          )}
        </div>
      ))}
    </Card>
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
  const [offered, setOffered] = useState(keep);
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
  const setParams = useSetParams();
  // The URL keeps the choice through a reload, but follows too late for a checkbox.
  const [keep, setKeep] = useState(useParam("keep")[0].split(",").filter(Boolean));
  const chooseKept = (names: string[]) => {
    setKeep(names);
    setParams({ keep: names.join(",") }, { replace: true });
  };
  const revision = Number.parseInt(useParam("revision")[0], 10) || undefined;
  const [open, setOpen] = useState<{ step: Step; keep: string[] } | ObservedCall>();
  const query = usePlan(mesh, "shadow", keep);
  const reason = useAccess(mesh).whyNot("create", {
    type: "MeshTrafficPermission",
    mesh,
    name: "",
  });
  const wasRolledBack = useRevision(revision).undoneBy !== undefined;
  const { refetch } = query;
  useEffect(() => {
    if (wasRolledBack) void refetch();
  }, [wasRolledBack, refetch]);
  const onSaved = (saved: number) => {
    // Once the proposal is in force, the plan itself says what was kept.
    const isEnforced = open && "step" in open && open.step === "enforce";
    const clearsKeep = isEnforced && keep.length > 0;
    setOpen(undefined);
    setParams({ revision: String(saved), ...(clearsKeep && { keep: "" }) }, { replace: true });
    if (clearsKeep) setKeep([]);
    else void query.refetch();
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
            <Steps
              plan={plan}
              reread={reread}
              onStep={reason ? undefined : (step) => setOpen({ step, keep })}
            />
            {revision !== undefined && <Outcome key={revision} revision={revision} mesh={mesh} />}
            {!plan.inForce && <Risks plan={plan} />}
            {plan.notes.length > 0 && (
              <Notice>
                <MarkedText text={plan.notes.join(" ")} />
              </Notice>
            )}
            {plan.inForce ? (
              <Kept
                plan={plan}
                onRemove={reason ? undefined : (keep) => setOpen({ step: "enforce", keep })}
              />
            ) : (
              <Replaced mesh={mesh} plan={plan} keep={keep} onKeep={chooseKept} />
            )}
            <PlanTables mesh={mesh} plan={plan} onAllow={reason ? undefined : setOpen} />
          </>
        )}
      </Loaded>
      {open && "step" in open && <StepDialog {...dialog} {...open} />}
      {open && "client" in open && (
        <AllowDialog
          {...dialog}
          title={`Allow ${open.client} to call ${open.service}?`}
          call={endsOf(open)}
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
