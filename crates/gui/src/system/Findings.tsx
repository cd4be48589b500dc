import type { UseQueryResult } from "@tanstack/react-query";
import { Check, CircleAlert, TriangleAlert } from "lucide-react";
import type { Schemas } from "../api/client";
import { kindByName } from "../api/kinds";
import { config } from "../config";
import { plural } from "../format";
import { Badge, Card, Loaded, ResourceLink, Time, type Tone } from "../ui";
import { subjectResource } from "./subject";

type Report = Schemas["CheckReport"];

const TONES: Record<Schemas["Severity"], Tone> = { ok: "ok", warning: "warn", critical: "bad" };

/** A sentence of the control plane, in which backticks mark commands. */
export function Sentence({ text }: { text: string }) {
  const parts = (text.charAt(0).toUpperCase() + text.slice(1)).split("`");
  return parts.map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part));
}

function Finding({ finding: { severity, subject, message, fix } }: { finding: Schemas["Finding"] }) {
  const resource = subjectResource(subject);
  const hasPage = resource && kindByName(resource.type) && (resource.type !== "Zone" || config.mode === "global");
  return (
    <li className={`tone-${TONES[severity]}`}>
      {severity === "critical" ? <CircleAlert /> : <TriangleAlert />}
      <div className="grow">
        <span className="sr-only">{severity}: </span>
        {hasPage ? (
          <ResourceLink to={resource}>
            {resource.type} {resource.name}
          </ResourceLink>
        ) : (
          <strong>
            <Sentence text={subject} />
          </strong>
        )}
        {hasPage && resource.mesh && <span className="muted"> in {resource.mesh}</span>}: {message}
        <div className="system-fix">
          <Sentence text={fix} />
        </div>
      </div>
    </li>
  );
}

/** The result of all checks in a few words. */
export function Verdict({ report }: { report: Report }) {
  const all = report.checks.flatMap(({ findings }) => findings);
  const number = (severity: string) => all.filter((finding) => finding.severity === severity).length;
  const more = report.checks.some(({ omitted }) => omitted) ? " or more" : "";
  if (report.status === "ok") return <Badge tone="ok">All checks pass</Badge>;
  return (
    <>
      {number("critical") > 0 && <Badge tone="bad">{plural(number("critical"), "critical finding") + more}</Badge>}
      {number("warning") > 0 && <Badge tone="warn">{plural(number("warning"), "warning") + more}</Badge>}
    </>
  );
}

export function Findings({ query }: { query: UseQueryResult<Report> }) {
  const checked = query.data && (
    <span className="muted">
      Checked <Time value={query.dataUpdatedAt} />
    </span>
  );
  return (
    <Card title="Checks" actions={checked} flush>
      <Loaded query={query}>
        {({ checks }) => {
          const all = checks.flatMap(({ findings }) => findings);
          const worstFirst = [...all.filter(({ severity }) => severity === "critical"), ...all.filter(({ severity }) => severity !== "critical")];
          const omitted = checks.reduce((sum, check) => sum + check.omitted, 0);
          return (
            <>
              {all.length > 0 && (
                // biome-ignore lint/a11y/noNoninteractiveTabindex: a long list must scroll by keyboard.
                <ul className="system-list system-findings" aria-label="Findings" tabIndex={0}>
                  {worstFirst.map((finding) => (
                    <Finding key={`${finding.subject} ${finding.message}`} finding={finding} />
                  ))}
                  {omitted > 0 && <li className="system-more">The list leaves out {plural(omitted, "further finding")}.</li>}
                </ul>
              )}
              <div className="row system-topics">
                {checks.map(({ topic, status }) => (
                  <Badge key={topic} tone={status === "ok" ? "neutral" : TONES[status]} title={status}>
                    {status === "ok" ? <Check /> : <TriangleAlert />}
                    {topic === "api" ? "API" : <Sentence text={topic} />}
                  </Badge>
                ))}
              </div>
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}
