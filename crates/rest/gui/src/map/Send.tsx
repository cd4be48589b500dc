// One real call from the client's sidecar, as `ikadactl why --send` makes it.

import { useMutation } from "@tanstack/react-query";
import { Send as SendIcon } from "lucide-react";
import { type SyntheticEvent, useId, useState } from "react";
import { api, ok, type Schemas } from "../api/client";
import { hopText } from "../incident/incidents";
import { Reasons } from "../incident/Reasons";
import { sentence } from "../policies/summary";
import { useCan } from "../session/permissions";
import { Button, Dialog, Facts, Notice, type Tone } from "../ui";
import { millis } from "./model";
import type { Question } from "./Why";

type Sent = Schemas["SentCall"];

const OUTCOMES: Record<Sent["outcome"], [string, Tone]> = {
  reached: ["The call got through", "ok"],
  failed: ["The call failed", "bad"],
  unknown: ["It is unknown whether the call got through", "neutral"],
};

function Result({ sent }: { sent: Sent }) {
  const [title, tone] = OUTCOMES[sent.outcome];
  const list = (heading: string, texts: readonly string[]) =>
    texts.length > 0 && (
      <div>
        <h3>{heading}</h3>
        <ul aria-label={heading}>
          {texts.map((text, index) => (
            <li key={index}>{text}</li>
          ))}
        </ul>
      </div>
    );
  return (
    <>
      <Notice tone={tone} title={title}>
        {sent.summary}
      </Notice>
      {!!sent.incidents?.length && (
        <div className="incident-frame">
          <Reasons label="Why the call failed" incidents={sent.incidents} />
        </div>
      )}
      {sent.difference && (
        <Notice tone="warn" title="This differs from the prediction">
          {sent.difference}
        </Notice>
      )}
      <Facts
        items={[
          ["Sent", `${sent.request ?? "A TCP connection"} from ${sent.prediction.client}`],
          ["Ended at", sent.hop ? hopText(sent.hop) : "The evidence does not say"],
          ["Status", sent.status],
          ["Took", millis(sent.milliseconds)],
        ]}
      />
      {list("Evidence", sent.evidence)}
      {list("What is unknown", sent.unknown)}
    </>
  );
}

interface Props {
  mesh: string;
  question: Question;
  why: Schemas["Why"];
  call: Schemas["CallPath"];
}

type HttpRequest = Pick<Question, "method" | "path">;

function SendDialog({
  why,
  call,
  first,
  onSend,
  onClose,
}: Pick<Props, "why" | "call"> & {
  first: HttpRequest;
  onSend(request: HttpRequest): void;
  onClose(): void;
}) {
  const id = useId();
  const isTcp = !!call.route && !call.route.matches;
  const onSubmit = (event: SyntheticEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const text = (name: string) => String(form.get(name) ?? "").trim() || undefined;
    onSend({ method: text("method"), path: text("path") });
  };
  return (
    <Dialog
      title="Send a real request?"
      subtitle={`From ${why.client} in ${why.zone} to ${call.destination}`}
      onClose={onClose}
      actions={
        <Button type="submit" form={id} variant="primary">
          Send
        </Button>
      }
    >
      <Notice tone="warn" title="This request is real">
        {isTcp
          ? "The client's sidecar opens one TCP connection, and sends no data."
          : "The client's sidecar sends one request without a body, and the application handles it like any other."}{" "}
        It has the client's identity, and is recorded in the audit log.
      </Notice>
      <form id={id} className="row" onSubmit={onSubmit} autoComplete="off" spellCheck={false}>
        {!isTcp && (
          <>
            <label className="field">
              Method
              <input name="method" size={8} defaultValue={first.method || "GET"} required />
            </label>
            <label className="field grow">
              Path
              <input
                name="path"
                defaultValue={first.path || "/"}
                required
                pattern="\/.*"
                title="A path begins with a slash."
              />
            </label>
          </>
        )}
      </form>
    </Dialog>
  );
}

/** It is offered only to a user with SEND_REQUEST, and only if the client has a listener. */
export function Send({ mesh, question, why, call }: Props) {
  const can = useCan(mesh);
  const [isOpen, setOpen] = useState(false);
  const send = useMutation({
    mutationFn: (request: HttpRequest) => {
      const { client, service, serviceZone, port } = question;
      const listener = Number(call.listener?.split(":").at(-1)) || undefined;
      const body = { client, zone: why.zone, service, serviceZone, port, listener, ...request };
      return ok(api.POST("/meshes/{mesh}/_send", { params: { path: { mesh } }, body }));
    },
  });
  if (!can.action("SEND_REQUEST") || !call.listener) return null;
  const onSend = (request: HttpRequest) => {
    setOpen(false);
    send.mutate(request);
  };
  return (
    <>
      <div className="map-section">
        <Button disabled={send.isPending} onClick={() => setOpen(true)}>
          <SendIcon />
          Send a request
        </Button>
        <div className="stack map-sent" role="status">
          {send.isPending && <p className="muted">The sidecar waits up to 20 s for an answer.</p>}
          {send.error && (
            <Notice tone="bad" title="The request has no result">
              {sentence(send.error.message)}
            </Notice>
          )}
          {send.data && <Result sent={send.data} />}
        </div>
      </div>
      {isOpen && (
        <SendDialog
          why={why}
          call={call}
          first={send.variables ?? question}
          onSend={onSend}
          onClose={() => setOpen(false)}
        />
      )}
    </>
  );
}
