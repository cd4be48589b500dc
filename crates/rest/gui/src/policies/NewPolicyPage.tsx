import "./policies.css";
import { Link } from "react-router";
import { meshLink } from "../links";
import { Card, Loading, Notice, Page } from "../ui";
import { usePathParam } from "../url";
import { TASKS } from "./forms/tasks";
import { createLink, formLink } from "./links";
import { useAccess } from "./ownership";
import { PURPOSES } from "./summary";

function Choices({
  title,
  choices,
}: {
  title: string;
  choices: { title: string; purpose: string; to: string }[];
}) {
  if (!choices.length) return null;
  return (
    <Card title={title}>
      <div className="policy-choices">
        {choices.map(({ title, purpose, to }) => (
          <Link key={title} className="card stat" to={to}>
            <strong>{title}</strong>
            <span className="muted">{purpose}</span>
          </Link>
        ))}
      </div>
    </Card>
  );
}

export function NewPolicyPage() {
  const mesh = usePathParam("mesh");
  const { ready, whyNot } = useAccess(mesh);
  const may = (type: string) => !whyNot("create", { type, mesh, name: "" });
  const forms = Object.entries(TASKS).flatMap(([task, { type, ...texts }]) =>
    may(type) ? [{ ...texts, to: formLink(mesh, task) }] : [],
  );
  const kinds = Object.entries(PURPOSES).flatMap(([title, purpose]) =>
    may(title) ? [{ title, purpose, to: createLink(title, mesh) }] : [],
  );
  return (
    <Page title="New policy" crumbs={[{ label: "Policies", to: meshLink(mesh, "policies") }]}>
      {!ready ? (
        <Loading />
      ) : (
        !kinds.length && <Notice tone="neutral">You may not create a policy in this mesh.</Notice>
      )}
      <Choices title="With a form" choices={forms} />
      <Choices title="In the editor, from an example" choices={kinds} />
    </Page>
  );
}
