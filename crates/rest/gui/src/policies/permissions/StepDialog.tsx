import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { api, ok, type Schemas } from "../../api/client";
import { Loading, Notice } from "../../ui";
import { ChangeDialog } from "../change/ChangeDialog";
import { Failure, Refusal } from "../change/Feedback";
import { ONCE } from "../change/write";

export type Step = "shadow" | "enforce" | "rollback";

/**
 * As with ikadactl. The API's default is too short for thousands of proxies, and would always leave
 * out the same ones.
 */
const READ_SECONDS = 600;

/** The plan reads every proxy, so it follows no change. The page repeats it on request. */
export function usePlan(mesh: string, step: Step, keep: string[]) {
  // The dialog does not save a plan with risks until the user has accepted them.
  const query = {
    step,
    keep,
    timeLimit: READ_SECONDS,
    acceptRisks: step === "enforce" || undefined,
  };
  return useQuery({
    queryKey: ["permissions", mesh, query],
    queryFn: ({ signal }) =>
      ok(api.GET("/meshes/{mesh}/_permissions", { params: { path: { mesh }, query }, signal })),
    placeholderData: keepPreviousData,
    ...ONCE,
  });
}

export function Risks({ plan: { risks } }: { plan: Schemas["PermissionPlan"] }) {
  if (!risks.length) return null;
  return (
    <Notice tone="warn" title="Enforcing may deny a legitimate call">
      {risks.map((risk) => (
        <div key={risk}>{risk}</div>
      ))}
    </Notice>
  );
}

const TEXTS: Record<Step, { title: string; subtitle: string; verb: string }> = {
  shadow: {
    title: "Run the proposal in shadow?",
    subtitle: "No proxy gets a shadow policy, so no call is denied.",
    verb: "Run in shadow",
  },
  enforce: {
    title: "Enforce the permissions?",
    subtitle: "A call that no permission allows will be denied.",
    verb: "Enforce",
  },
  rollback: {
    title: "Roll back the enforcement?",
    subtitle: "The permissions return to what they were before it.",
    verb: "Roll back",
  },
};

interface Props {
  mesh: string;
  step: Step;
  keep: string[];
  onSaved: (revision: number) => void;
  onClose: () => void;
}

export function StepDialog({ step, keep, ...dialog }: Props) {
  const { data, error, isFetching, refetch } = usePlan(dialog.mesh, step, keep);
  const plan = isFetching || error ? undefined : data;
  // A plan that is read again may have other risks than those that the user has accepted.
  const [accepted, setAccepted] = useState<string>();
  const risks = JSON.stringify(plan?.risks);
  const accepts = accepted === risks;
  const isRisky = step === "enforce" && !!plan?.batch && plan.risks.length > 0;
  return (
    <ChangeDialog
      {...dialog}
      {...TEXTS[step]}
      change={plan?.batch ? { batch: plan.batch } : undefined}
      onOutdated={() => void refetch()}
      isBlocked={isRisky && !accepts}
    >
      {isFetching && <Loading />}
      {error && !isFetching && <Failure error={error} />}
      <Refusal text={plan?.refusal} />
      {step === "enforce" &&
        plan?.batch &&
        plan.calls.length > 0 &&
        plan.proxies.every(({ error }) => !error) &&
        plan.calls.every(({ status }) => status === "allowed" || status === "denied") && (
          <Notice tone="ok" title="Every call that was seen and is allowed stays allowed">
            The calls that lose their permission below were not seen.
          </Notice>
        )}
      {isRisky && (
        <>
          <Risks plan={plan} />
          <label className="row">
            <input
              type="checkbox"
              checked={accepts}
              onChange={({ target }) => setAccepted(target.checked ? risks : undefined)}
            />
            I accept these risks
          </label>
        </>
      )}
    </ChangeDialog>
  );
}
