// A form for a common task. It shows the YAML that it writes, and the impact before anything is
// saved.

import "../policies.css";
import {
  type ReactNode,
  type SyntheticEvent,
  useEffect,
  useEffectEvent,
  useId,
  useState,
} from "react";
import { useNavigate, useSearchParams } from "react-router";
import { ApiError } from "../../api/client";
import { meshLink } from "../../links";
import { NotFound } from "../../shell/Problems";
import { Button, Card, LinkButton, Loaded, Loading, Notice, Page } from "../../ui";
import { CodeView } from "../../ui/CodeView";
import { usePathParam } from "../../url";
import {
  Comparing,
  Failure,
  MessageField,
  Refusal,
  SaveButton,
  WatchField,
  WriteProgress,
} from "../change/Feedback";
import { ImpactView } from "../change/Impact";
import { useConfirmedWrite } from "../change/write";
import { draftKey, useKeptDraft } from "../drafts";
import { yamlOf } from "../editor/document";
import { editLink, revisionLink } from "../links";
import { useAccess } from "../ownership";
import { useAllow } from "../permissions/AllowDialog";
import { DEFAULTS, Fields } from "./Fields";
import { useProxies, useServices } from "./services";
import { ALL_SIDECARS, policyFor, type Service, TASKS, type Task } from "./tasks";

type Values = Record<string, string>;

const nameFor = (parts: (string | undefined)[]) =>
  parts
    .filter(Boolean)
    .join("-")
    .toLowerCase()
    .replace(/[^a-z0-9]+/g, "-")
    .slice(0, 63)
    .replace(/^-|-$/g, "");

/** The policy of any task but "allow". It is undefined until the form has all that it needs. */
function usePolicy(mesh: string, task: Task, services: readonly Service[], values: Values) {
  const [client, service, other] = [values.client, values.service, values.other].map((title) =>
    task === "allow" ? undefined : services.find((one) => one.title === title),
  );
  const [ofClient, ofService] = [useProxies(mesh, client), useProxies(mesh, service)];
  const [configured, found] = task === "rate-limit" ? [service, ofService] : [client, ofClient];
  const hasPorts = task !== "rate-limit" && (service?.ports.length ?? 0) > 1;
  const port = hasPorts
    ? service?.ports.find(({ port }) => String(port) === values.port)
    : undefined;
  const declared = (port ?? service?.ports[0])?.appProtocol;
  const protocol =
    declared ?? (service?.ports.length ? "tcp" : (ofService.data?.protocol ?? "http"));
  const name = nameFor([
    client && `${client.name}-to`,
    service?.name,
    port && String(port.port),
    task,
  ]);
  const targetRef = configured ? found.data?.targetRef : ALL_SIDECARS;
  const isSplitToItself = task === "split" && other === service && !!service?.ports.length;
  // The limit would also hit the other ports and services of the proxy.
  const isAmbiguous =
    task === "rate-limit" &&
    ((service?.ports.length ?? 0) > 1 || (ofService.data?.inbounds ?? 0) > 1);
  // Without its client, the policy would apply to the whole mesh.
  const lacksClient = task !== "allow" && !!values.client && !client;
  const refusal = [
    isSplitToItself && "Choose another service for the share.",
    isAmbiguous &&
      "Its proxies have several inbounds. Write the policy in the editor, with the sectionName of one of them.",
    lacksClient && "The client no longer exists. Choose another one.",
    found.data &&
      !targetRef &&
      `No label selects exactly the proxies of ${configured?.title}. Write the policy in the editor.`,
  ].find(Boolean);
  const isComplete =
    !refusal &&
    task !== "allow" &&
    service &&
    targetRef &&
    ofService.data &&
    (port || !hasPorts) &&
    (other || task !== "split");
  const policy = isComplete
    ? {
        mesh,
        name: values.name || name,
        ...policyFor(task, { targetRef, service, port, protocol, other, values }),
      }
    : undefined;
  return {
    policy,
    obstacle: refusal || undefined,
    error: ofClient.error ?? ofService.error,
    shown: { service, other, protocol, name },
  };
}

/** The values stay through a reload or a new login, until the user goes to another page. */
function useFormDraft(mesh: string, task: Task, service: string) {
  const key = draftKey(useAccess(mesh).user, "form", mesh, task, service);
  const values: Values = { ...DEFAULTS, service };
  const kept = useKeptDraft(key, { values, message: "", watch: 0 });

  const forget = useEffectEvent(kept.forget);
  useEffect(() => {
    const path = window.location.pathname;
    return () => {
      if (window.location.pathname !== path) forget();
    };
  }, []);
  return kept;
}

function Form({
  mesh,
  task,
  services,
}: {
  mesh: string;
  task: Task;
  services: readonly Service[];
}) {
  const [id, navigate, [params]] = [useId(), useNavigate(), useSearchParams()];
  const { draft, update, forget } = useFormDraft(mesh, task, params.get("service") ?? "");
  const { values, message, watch } = draft;
  const [isReviewing, setReviewing] = useState(false);
  const { policy, obstacle, error, shown } = usePolicy(mesh, task, services, values);
  const allow = useAllow(
    mesh,
    task === "allow" && isReviewing
      ? { client: values.client?.trim() ?? "", service: values.service?.trim() ?? "" }
      : undefined,
  );
  // A precondition without an ETag demands that the name is free.
  const batch = policy
    ? { resources: [policy], preconditions: [{ type: policy.type, mesh, name: policy.name }] }
    : allow.isFetching
      ? undefined
      : allow.data?.batch;
  const change = isReviewing && batch ? { batch } : undefined;
  const saved = ({ revision }: { revision: number }) => {
    forget();
    navigate(revisionLink(revision, mesh));
  };
  const write = useConfirmedWrite(change, saved, task === "allow" ? allow.refetch : undefined);
  const onChange = (field: string, value: string) => {
    update({ values: { ...values, [field]: value } });
    setReviewing(false);
    write.reset();
  };
  const review = (event: SyntheticEvent) => {
    event.preventDefault();
    setReviewing(true);
  };
  const impact = (): ReactNode => {
    const [failure, refusal] = [
      error ?? allow.error ?? write.previewError,
      obstacle ?? allow.data?.refusal,
    ];
    if (policy && failure instanceof ApiError && failure.status === 412) {
      const edit = <LinkButton to={editLink(policy)}>Edit it</LinkButton>;
      return (
        <Notice tone="warn" title={`The ${policy.type} ${policy.name} exists`} action={edit}>
          Choose another name, or change that policy.
        </Notice>
      );
    }
    if (failure) return <Failure error={failure} />;
    if (refusal) return <Refusal text={refusal} />;
    if (!isReviewing)
      return (
        <p className="muted">
          Before anything is saved, you see here which calls and which proxies the policy affects.
        </p>
      );
    return write.preview ? <ImpactView preview={write.preview} /> : <Comparing />;
  };
  return (
    <div className="policy-editor grow">
      <Card flush title={TASKS[task].type}>
        {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the panel must scroll by keyboard. */}
        <div className="policy-panel card-body stack" tabIndex={0}>
          <form
            id={id}
            className="policy-form"
            onSubmit={review}
            inert={write.isBusy}
            autoComplete="off"
            spellCheck={false}
          >
            <Fields {...{ task, services, values, onChange }} {...shown} />
          </form>
          {task !== "allow" && task !== "rate-limit" && !values.client && (
            <p className="muted">
              It does not cover the calls of a builtin gateway, whose policies cannot name a
              service. For those, write a policy that selects the MeshGateway or its route.
            </p>
          )}
          {batch && <CodeView text={yamlOf(batch.resources ?? [])} label="YAML" />}
        </div>
      </Card>
      <Card
        flush
        title="Impact"
        actions={!write.isUnknown && <span className="muted">Nothing is saved yet</span>}
      >
        {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the panel must scroll by keyboard. */}
        <div className="policy-panel card-body stack" tabIndex={0}>
          <WriteProgress write={write} />
          {impact()}
        </div>
        <div className="panel-footer">
          <MessageField value={message} onChange={(message) => update({ message })} />
          <WatchField mesh={mesh} value={watch} onChange={(watch) => update({ watch })} />
          {isReviewing ? (
            <SaveButton write={write} options={{ message, watch }}>
              Save
            </SaveButton>
          ) : (
            <Button variant="primary" type="submit" form={id}>
              Review impact
            </Button>
          )}
        </div>
      </Card>
    </div>
  );
}

function Content({ mesh, task }: { mesh: string; task: Task }) {
  const { ready, whyNot } = useAccess(mesh);
  const services = useServices(mesh);
  const reason = whyNot("create", { type: TASKS[task].type, mesh, name: "" });
  if (!ready) return <Loading />;
  return reason ? (
    <Notice tone="neutral">{reason}</Notice>
  ) : (
    <Loaded query={services}>{(all) => <Form mesh={mesh} task={task} services={all} />}</Loaded>
  );
}

export function FormPage() {
  const [mesh, name] = [usePathParam("mesh"), usePathParam("task")];
  if (!Object.hasOwn(TASKS, name)) return <NotFound />;
  const task = name as Task;
  const crumbs = [
    { label: "Policies", to: meshLink(mesh, "policies") },
    { label: "New policy", to: meshLink(mesh, "new") },
  ];
  return (
    <Page fill title={TASKS[task].title} description={TASKS[task].purpose} crumbs={crumbs}>
      <Content key={`${mesh} ${task}`} mesh={mesh} task={task} />
    </Page>
  );
}
