import type { Schemas } from "../../api/client";
import { count, duration, plural } from "../../format";
import { Card, LinkButton, Notice, Status, Table, type Tone } from "../../ui";
import { historyLink } from "../links";
import { isRunning, useWatched } from "./watch";

const STATES: Record<Schemas["WatchState"], [string, Tone]> = {
  measuring: ["Measuring the calls", "info"],
  waiting: ["Waiting for the proxies", "info"],
  watching: ["Watching the calls", "info"],
  passed: ["The change stays", "ok"],
  inconclusive: ["The change stays, but could not be judged", "warn"],
  failed: ["The change does harm, and was not rolled back", "bad"],
  rolledBack: ["The change was rolled back", "bad"],
  writeFailed: ["Nothing was saved", "bad"],
};

const VERDICTS: Record<Schemas["CallVerdict"], [string, Tone]> = {
  worse: ["More fail", "bad"],
  tooLittleTraffic: ["Too little traffic", "neutral"],
  deniedAsPredicted: ["Denied as predicted", "info"],
  notWorse: ["Not worse", "ok"],
};

const outcomes = ({ calls, errors, denials }: Schemas["CallCounts"]) =>
  [plural(calls, "call"), `${count(errors)} failed`, denials > 0 && `${count(denials)} denied`]
    .filter(Boolean)
    .join(", ");

/**
 * The progress of a watched write, and the calls that it has compared. Only the tab that saved it
 * has them. The history says whether it was rolled back.
 */
export function WatchReport({ revision, mesh }: { revision: number; mesh?: string }) {
  const watched = useWatched(revision);
  if (!watched) return null;
  const { state, summary, secondsLeft, calls, notes, rollback, isLost } = watched;
  const [title, tone] = STATES[state];
  const left = isRunning(watched) && !isLost && secondsLeft > 0 && (
    <span className="muted">{duration(secondsLeft * 1000)} left</span>
  );
  return (
    <Card
      flush
      title="Watch"
      description="The control plane finishes it even if you close this page."
      actions={left}
    >
      <div className="card-body stack">
        <div role="status">
          {isLost ? (
            <Notice
              tone="warn"
              title="The outcome is unknown"
              action={<LinkButton to={historyLink({ mesh })}>History</LinkButton>}
            >
              The connection to the control plane broke. If its node has stopped, nothing is rolled
              back. Otherwise a rollback appears on this page.
            </Notice>
          ) : (
            !rollback && (
              <Notice tone={tone} title={title}>
                {summary}
              </Notice>
            )
          )}
        </div>
        {notes.length > 0 && <p className="muted">{notes.join(" ")}</p>}
      </div>
      {calls.length > 0 && (
        <Table
          label="Watched calls"
          rows={calls}
          columns={[
            { header: "Client", cell: (call) => call.client },
            { header: "Service", cell: (call) => call.service },
            { header: "Before", cell: (call) => outcomes(call.before) },
            { header: "After", cell: (call) => outcomes(call.after) },
            {
              header: "Verdict",
              cell: ({ verdict, vanished }) => (
                <Status tone={VERDICTS[verdict][1]}>
                  {vanished ? "The calls have stopped" : VERDICTS[verdict][0]}
                </Status>
              ),
            },
          ]}
        />
      )}
    </Card>
  );
}
